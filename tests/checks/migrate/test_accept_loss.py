"""``--accept-loss`` excuses the migrations that it names, and no others."""

import json
from concurrent.futures import ThreadPoolExecutor
from io import StringIO
from subprocess import CompletedProcess
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import migrations, models

from tests.support.books import Books
from tests.support.commands import migrate, roll_out, run
from tests.support.diagnostics import refused_with
from tests.support.marks import only_servers
from tests.support.offered_commands import find_offered, run_pasted
from tests.support.rollbacks import old_release
from tests.support.sql import applied, column

ACCEPT_BOTH = "--accept-loss shop.0002_pages --accept-loss shop.0003_price"


@pytest.fixture
def two_called_off_removals(books: Books) -> None:
    """A plain ``migrate`` is refused because of 0002_pages and 0003_price."""
    books.deploy(
        "'Emma', 474, 5",
        pages=models.IntegerField(default=0),
        price=models.IntegerField(default=0),
    )
    books.add(migrations.RemoveField("Book", "pages"), name="pages")
    books.add(migrations.RemoveField("Book", "price"), name="price")
    migrate("--pre-deploy")
    migrate("--pre-deploy", "--rollback-to", old_release())


@pytest.mark.usefixtures("two_called_off_removals")
class TestTwoLosses:
    def test_error_ends_with_a_command_that_accepts_both(self, books: Books) -> None:
        output = run("migrate", status=1)

        assert output.endswith(f"run:\n    migrate {ACCEPT_BOTH}\n")
        run_pasted(find_offered(output)[-1])
        books.assert_same_as_django()

    def test_names_can_be_separated_by_commas(self, books: Books) -> None:
        migrate("--accept-loss", "shop.0002_pages,shop.0003_price")

        books.assert_same_as_django()

    def test_accepting_one_changes_nothing(self) -> None:
        output = run("migrate", "--accept-loss", "shop.0002_pages", status=1)

        assert "--> shop.0002_pages" not in output
        assert "--> shop.0003_price" in output
        assert find_offered(output)[-1] == f"migrate {ACCEPT_BOTH}"
        assert column("pages") == [474]

    def test_prefix_of_a_name_accepts_nothing(self) -> None:
        with refused_with("called-off"):
            migrate("--accept-loss", "shop.0002,shop.0003")

        assert applied() == ["0001"]

    @pytest.mark.parametrize(
        "value",
        [["shop.0002_pages", "shop.0003_price"], "shop.0002_pages, shop.0003_price"],
        ids=["list", "text"],
    )
    def test_call_command_takes_the_names(self, books: Books, value: Any) -> None:
        call_command("migrate", accept_loss=value, stdout=StringIO())

        books.assert_same_as_django()

    def test_call_command_takes_an_empty_list(self) -> None:
        with refused_with("called-off"):
            call_command("migrate", accept_loss=[], stdout=StringIO())

    def test_plan_offers_a_command_that_only_plans(self) -> None:
        *_, last = find_offered(run("migrate", "--plan", status=1))

        assert last == f"migrate {ACCEPT_BOTH} --plan"
        run_pasted(last)
        assert column("pages") == [474]
        with refused_with("called-off"):
            migrate()

    def test_plan_lists_the_losses_in_json(self) -> None:
        output = run("migrate", "--plan", "--format", "json", status=1)

        document, _ = json.JSONDecoder().raw_decode(output)
        errors = [item for item in document["diagnostics"] if item["location"]]
        assert [item["location"] for item in errors] == [
            "shop.0002_pages",
            "shop.0003_price",
        ]

    def test_offered_command_keeps_allowing_long_locks(self) -> None:
        *_, last = find_offered(run("migrate", "--allow-long-locks", status=1))

        assert last == f"migrate --allow-long-locks {ACCEPT_BOTH}"
        run_pasted(last)

    def test_fake_needs_no_acceptance(self) -> None:
        migrate("--fake")

        assert column("pages") == [474]

    @only_servers
    def test_offered_command_keeps_the_quorum(self, books: Books) -> None:
        def run_in_a_cluster(command: str) -> CompletedProcess[str]:
            apps = "syzygy tests.shop tests.press"
            return books.project.run(*command.split(), SYZYGY_TEST_APPS=apps)

        command = "migrate --quorum 2 --quorum-timeout 30"
        with ThreadPoolExecutor() as pool:
            refused = list(pool.map(run_in_a_cluster, [command, command]))
            *_, last = find_offered("".join(each.stderr for each in refused))
            assert last == f"migrate {ACCEPT_BOTH} --quorum 2"
            accepted = list(pool.map(run_in_a_cluster, [last, last]))

        assert [each.returncode for each in accepted] == [0, 0]
        assert books.column_names() == {"id", "title"}


@pytest.mark.parametrize(
    "name", ["", "shop", "0002_pages", "shop.0002_pages.py", "a.b,"]
)
def test_malformed_name_is_rejected(books: Books, name: str) -> None:
    with pytest.raises(CommandError, match="Name a migration in full"):
        migrate("--accept-loss", name)
    with pytest.raises(CommandError, match="Name a migration in full"):
        call_command("migrate", accept_loss=[name])


def test_option_left_in_a_pipeline_excuses_no_later_migration(books: Books) -> None:
    books.deploy(
        "'Emma', 474, 5",
        pages=models.IntegerField(default=0),
        price=models.IntegerField(default=0),
    )
    books.add(migrations.RemoveField("Book", "pages"), name="pages")
    migrate("--pre-deploy", "--accept-loss", "shop.0002_pages")
    migrate("--accept-loss", "shop.0002_pages")
    books.add(migrations.RemoveField("Book", "price"), name="price")
    migrate("--pre-deploy", "--accept-loss", "shop.0002_pages")
    migrate("--pre-deploy", "--rollback-to", old_release())

    with refused_with("called-off"):
        migrate("--accept-loss", "shop.0002_pages")

    assert column("price") == [5]


def test_name_of_a_deleted_migration_blocks_no_deployment(books: Books) -> None:
    books.deploy()

    migrate("--pre-deploy", "--accept-loss", "shop.0099_squashed_away")
    migrate("--accept-loss", "shop.0099_squashed_away")

    assert applied() == ["0001"]


def test_offered_commands_keep_the_database(books: Books) -> None:
    books.deploy("'Emma', 474", pages=models.IntegerField(default=0))
    books.add(migrations.RemoveField("Book", "pages"), name="pages")
    migrate("--pre-deploy", "--database", "other")
    migrate("--pre-deploy", "shop", "0001", "--database", "other")

    offered = find_offered(run("migrate", "--database", "other", status=1))

    assert offered == [
        "migrate --pre-deploy --database other",
        "migrate --database other",
        "migrate --accept-loss shop.0002_pages --database other",
    ]
    run_pasted(offered[-1])
    assert column("pages") == [474]
    roll_out()
    books.assert_same_as_django()
