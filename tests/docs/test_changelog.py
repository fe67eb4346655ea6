"""The repairs that ``docs/upgrading.rst`` recommends work as written."""

from contextlib import redirect_stdout
from io import StringIO

import pytest
from django.db import connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.models import ManyToManyField
from docutils import nodes

from tests.support import ROOT
from tests.support.commands import migrate, read_status, run
from tests.support.fields import char, refer
from tests.support.pages import render
from tests.support.project import Project
from tests.support.relations import create
from tests.support.repository import commit, git
from tests.support.sql import execute, query

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "without_auth")]


def find_missing_dependencies() -> list[str]:
    """Run the page's script in ``manage.py shell``, and return its lines."""
    blocks = render(ROOT / "docs" / "upgrading.rst").findall(nodes.literal_block)
    [script] = [block.astext() for block in blocks if "find_missing" in block.astext()]
    with redirect_stdout(StringIO()) as output:
        run("shell", "--no-imports", "--command", script)
    return output.getvalue().splitlines()


def deploy_product_and_article(project: Project) -> None:
    project.add("shop", "0001_initial", [create("Product", title=char())])
    project.add("press", "0001_initial", [create("Article")])
    migrate()
    execute("INSERT INTO shop_product (id, title) VALUES (7, 'Lamp')")


def write_without_dependency(project: Project, relation: Operation) -> None:
    """Write the files that 2.1.0 did for a relation to an app that loses a field."""
    project.add("press", "0002_product", [relation])
    project.add("shop", "0002_removal", [migrations.RemoveField("Product", "title")])


def add_dependency_on_creation_of_product(project: Project) -> None:
    path = project.path("press", "0002_product")
    repaired = 'dependencies = [("shop", "0001_initial"),'
    path.write_text(path.read_text().replace("dependencies = [", repaired))
    project.forget("press", "0002_product")


@pytest.mark.parametrize(
    "relation",
    [
        migrations.AddField("Article", "product", refer("shop.Product", null=True)),
        migrations.AddField("Article", "products", ManyToManyField("shop.Product")),
        migrations.CreateModel("Offer", [], {"proxy": True}, bases=("shop.product",)),
    ],
    ids=["foreign-key", "many-to-many", "proxy"],
)
def test_missing_dependency_is_found_and_its_repair_fixes_a_new_database(
    project: Project, relation: Operation
) -> None:
    project.add("shop", "0001_initial", [create("Product", title=char())])
    project.add("press", "0001_initial", [create("Article")])
    write_without_dependency(project, relation)
    project.add("press", "0003_later", [create("Writer")])

    output = find_missing_dependencies()
    [line] = [line for line in output if line.startswith("Missing dependency")]
    assert line.startswith("Missing dependency in press 0002_product")
    add_dependency_on_creation_of_product(project)

    assert find_missing_dependencies() == []
    migrate("press")
    migrate()


def test_missing_dependency_is_found_even_if_a_new_database_happens_to_work(
    project: Project,
) -> None:
    """A later migration has the dependency, and Django happens to follow it first."""
    project.add("shop", "0001_initial", [create("Product")])
    project.add("press", "0001_initial", [create("Article")])
    project.add("press", "0002_offer", [create("Offer", product=refer("shop.Product"))])
    project.add(
        "press",
        "0003_review",
        [create("Review", product=refer("shop.Product"))],
        dependencies=[("press", "0002_offer"), ("shop", "0001_initial")],
    )
    migrate("press")

    [line] = find_missing_dependencies()

    assert "press 0002_offer" in line
    assert "'shop.product'" in line


@pytest.mark.parametrize(
    "options", [["--pre-deploy"], []], ids=["removal-is-postponed", "finished"]
)
def test_deployed_file_can_be_repaired(
    project: Project, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    deploy_product_and_article(project)
    product = refer("shop.Product", null=True)
    write_without_dependency(
        project, migrations.AddField("Article", "product", product)
    )
    migrate(*options)
    execute("INSERT INTO press_article (product_id) VALUES (7)")
    fingerprint = read_status()["release"]["fingerprint"]
    monkeypatch.chdir(project.folder)
    git("init")
    commit()

    add_dependency_on_creation_of_product(project)

    assert "no errors or warnings" in run("check_migrations", "--since", "HEAD")
    assert read_status()["release"]["fingerprint"] == fingerprint
    MigrationLoader(connection).check_consistent_history(connection)
    migrate("--pre-deploy")
    migrate()
    assert query("SELECT * FROM shop_product") == [(7,)]
    assert query("SELECT product_id FROM press_article") == [(7,)]


def test_deployment_can_be_rolled_back_after_the_repair(project: Project) -> None:
    deploy_product_and_article(project)
    old_release = read_status()["release"]["fingerprint"]
    product = refer("shop.Product", null=True)
    write_without_dependency(
        project, migrations.AddField("Article", "product", product)
    )
    migrate("--pre-deploy")
    add_dependency_on_creation_of_product(project)

    migrate("--pre-deploy", "--rollback-to", old_release)
    migrate("--rollback-to", old_release)

    assert query("SELECT * FROM shop_product") == [(7, "Lamp")]
    assert "[ ] 0002_product" in run("showmigrations", "press")
