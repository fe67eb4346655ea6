"""``migrate --pre-deploy`` points out what an earlier deployment left pending."""

import json

import pytest
from django.db import migrations, models

from syzygy import Stage
from tests.support.books import Books
from tests.support.commands import migrate, read_status, run
from tests.support.sql import applied, column, execute

# The note is built from the phrase that other tests expect to be absent.
EARLIER_DEPLOYMENT = "earlier deployment"
REMOVE_PAGES_IS_OVERDUE_NOTE = (
    f"note: An {EARLIER_DEPLOYMENT} left shop.0002_remove_pages pending. Make sure "
    "your pipeline runs the post-deploy stage after each rollout."
)
ADD_NULLABLE_TOTAL = migrations.AddField(
    "Book", "total", models.IntegerField(null=True)
)


@pytest.mark.parametrize("options", [[], ["-v", "0"], ["--plan"]], ids=str)
def test_next_release_prints_one_line(books: Books, options: list[str]) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(ADD_NULLABLE_TOTAL)

    output = migrate("--pre-deploy", *options)

    assert REMOVE_PAGES_IS_OVERDUE_NOTE in output.splitlines()
    assert output.count(EARLIER_DEPLOYMENT) == 1
    assert column("pages") == [474]


def test_post_deploy_stage_after_the_rollout_catches_up(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(ADD_NULLABLE_TOTAL)

    first_output = migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('From the old release')")
    execute("INSERT INTO shop_book (title, total) VALUES ('From the new release', 1)")
    second_output = migrate()

    assert first_output.endswith('Roll out the new release, then run "migrate".\n')
    assert EARLIER_DEPLOYMENT not in second_output
    assert books.column_names() == {"id", "title", "total"}
    assert column("total") == [None, None, 1]


def test_json_plan_includes_the_note(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(ADD_NULLABLE_TOTAL)

    plan = json.loads(migrate("--pre-deploy", "--plan", "--format", "json"))

    assert REMOVE_PAGES_IS_OVERDUE_NOTE in [
        f"{item['level']}: {item['message']}" for item in plan["diagnostics"]
    ]


def test_check_is_silent_and_previews_do_not_count_as_a_first_try(
    books: Books,
) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(ADD_NULLABLE_TOTAL)

    check_output = run("migrate", "--pre-deploy", "--check", status=1)
    migrate("--pre-deploy", "--plan")

    assert not check_output
    assert REMOVE_PAGES_IS_OVERDUE_NOTE in migrate("--pre-deploy")


def test_release_without_new_migrations_is_quiet(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")

    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_second_pod_and_older_releases_are_quiet(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(ADD_NULLABLE_TOTAL, name="total")
    books.add(migrations.RemoveField("Book", "title"), name="remove_title")
    assert REMOVE_PAGES_IS_OVERDUE_NOTE in migrate("--pre-deploy")

    second_pod = migrate("--pre-deploy")
    books.delete("0003_total", "0004_remove_title")
    old_release = migrate("--pre-deploy")
    books.delete("0002_remove_pages")
    oldest_release = migrate("--pre-deploy")

    assert EARLIER_DEPLOYMENT not in second_pod + old_release + oldest_release


def test_retry_after_a_failure_is_quiet(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.project.add(
        "press",
        "0001_empty_shelf",
        [migrations.RunSQL("DELETE FROM shelf")],
        stage=Stage.PRE_DEPLOY,
    )

    failure = run("migrate", "--pre-deploy", status=1)
    execute("CREATE TABLE shelf (id integer)")
    retry = migrate("--pre-deploy")

    assert REMOVE_PAGES_IS_OVERDUE_NOTE in failure
    assert EARLIER_DEPLOYMENT not in retry


def test_failed_pre_deploy_stage_is_not_an_earlier_deployment(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.add(migrations.RunSQL("DELETE FROM shelf"), stage=Stage.PRE_DEPLOY)
    books.add(migrations.RemoveField("Book", "pages"))
    run("migrate", "--pre-deploy", status=1)
    execute("CREATE TABLE shelf (id integer)")
    books.add(ADD_NULLABLE_TOTAL)

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_each_later_release_lists_everything_that_is_overdue(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(migrations.RemoveField("Book", "title"), name="remove_title")
    second_release = migrate("--pre-deploy")
    books.add(ADD_NULLABLE_TOTAL)
    third_release = migrate("--pre-deploy")

    assert REMOVE_PAGES_IS_OVERDUE_NOTE in second_release
    assert (
        "left shop.0002_remove_pages, shop.0003_remove_title pending" in third_release
    )


def test_finished_deployment_is_not_mentioned(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")
    migrate()
    books.add(ADD_NULLABLE_TOTAL)

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_deployment_that_postponed_nothing_is_not_mentioned(books: Books) -> None:
    books.deploy()
    books.add(migrations.AddField("Book", "pages", models.IntegerField(default=0)))
    migrate("--pre-deploy")
    books.add(ADD_NULLABLE_TOTAL)

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_deleted_migration_is_not_mentioned(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.delete("0002_remove_pages")
    books.add(ADD_NULLABLE_TOTAL, name="total")

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_rollback_is_quiet_and_leaves_the_migration_overdue(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    old_release = read_status()["release"]["fingerprint"]
    books.add(ADD_NULLABLE_TOTAL)
    migrate("--pre-deploy")

    first_output = migrate("--pre-deploy", "--rollback-to", old_release)
    second_output = migrate("--rollback-to", old_release)

    assert EARLIER_DEPLOYMENT not in first_output + second_output
    assert applied() == ["0001"]
    assert REMOVE_PAGES_IS_OVERDUE_NOTE in migrate("--pre-deploy")


def test_rolled_back_deployment_is_not_mentioned(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    old_release = read_status()["release"]["fingerprint"]
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")
    migrate("--pre-deploy", "--rollback-to", old_release)
    migrate("--rollback-to", old_release)
    books.add(ADD_NULLABLE_TOTAL)

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_each_database_has_its_own_deployments(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")
    migrate("--pre-deploy", "--database", "other")
    migrate()  # Nobody runs the post-deploy stage on "other".
    books.add(ADD_NULLABLE_TOTAL)

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")
    assert REMOVE_PAGES_IS_OVERDUE_NOTE in migrate(
        "--pre-deploy", "--database", "other"
    )


def test_squashing_an_overdue_migration_does_not_make_it_new(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(
        migrations.RemoveField("Book", "pages"),
        replaces=[("shop", "0002_remove_pages")],
        dependencies=[("shop", "0001_step")],
    )

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy", "--plan")


def test_squash_of_an_overdue_and_a_new_migration_is_noted_once(
    books: Books,
) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    books.add(migrations.RemoveField("Book", "title"), name="remove_title")
    books.add(
        migrations.RemoveField("Book", "pages"),
        migrations.RemoveField("Book", "title"),
        replaces=[("shop", "0002_remove_pages"), ("shop", "0003_remove_title")],
        dependencies=[("shop", "0001_step")],
    )

    assert REMOVE_PAGES_IS_OVERDUE_NOTE in migrate("--pre-deploy")
    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")


def test_lost_journal_does_not_stop_the_deployment(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    execute("DROP TABLE syzygy_rollout")
    books.add(ADD_NULLABLE_TOTAL)

    assert EARLIER_DEPLOYMENT not in migrate("--pre-deploy")
    assert applied() == ["0001", "0003"]


def test_unreadable_journal_is_reported_without_the_note(books: Books) -> None:
    books.deploy(pages=models.IntegerField(default=0))
    books.insert(title="Emma", pages=474)
    books.add(migrations.RemoveField("Book", "pages"), name="remove_pages")
    migrate("--pre-deploy")  # Nobody runs the post-deploy stage.
    execute("UPDATE syzygy_rollout SET version = 99")
    books.add(ADD_NULLABLE_TOTAL)

    output = run("migrate", "--pre-deploy", status=1)

    assert "format version 99" in output
    assert EARLIER_DEPLOYMENT not in output
