"""Run the examples in the documentation and check their output.

Each page starts from the shop in ``docs/examples/shop``, with a database and a Git
repository. The comment ``.. A fresh shop.`` starts over, and the text between two fresh
starts is called a story. Its code blocks are handled as follows:

- A Python block is written to the file named in the comment on its first line. If it's
  only part of a file, its classes replace those of the same name.
- A ``diff`` block is applied to the file that it names.
- In a ``console`` block, the lines that start with ``$`` are run. Their output must
  match the rest of the block, where ``...`` stands for any text.
- In other blocks, such as YAML, any ``manage.py`` commands are run, and
  ``--rollback-to RELEASE`` means the shop that the story started from. Blocks that name
  a ``.sh`` file are left to ``test_pipelines.py``.

The README doesn't show all of its setup, so ``test_readme.py`` runs its examples.
"""

import re
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest

from syzygy import conf
from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.example_shop import END_OF_RECIPE, Shop, follow_story
from tests.support.processes import ForkServer

PAGES = [
    *sorted((ROOT / "docs").glob("*.rst")),
    ROOT / "README.rst",
    ROOT / "CONTRIBUTING.rst",
]
# The commands on these pages need servers, so other tests run them.
WITH_SERVERS = {"clusters", "mysql"}
DEPLOYMENT = """
.. code-block:: sh

   python manage.py makemigrations --check
   python manage.py migrate --pre-deploy
   python manage.py migrate

"""
# The old migrations of the project in adopting.rst, which the page doesn't show.
HISTORY = """
.. code-block:: python

   # shop/migrations/0002_rename_name_product_title.py
   dependencies = [("shop", "0001_initial")]
   operations = [migrations.RenameField("product", "name", "title")]

.. code-block:: python

   # shop/migrations/0003_alter_order_options.py
   dependencies = [("shop", "0002_rename_name_product_title")]
   operations = [migrations.AlterModelOptions("order", {"ordering": ["pk"]})]

.. code-block:: diff

   # shop/models.py
    class Product(models.Model):
   -    name = models.CharField(max_length=100)
   +    title = models.CharField(max_length=100)

        quantity = models.IntegerField(default=1)
   +    class Meta:
   +        ordering = ["pk"]

"""
BASELINE = """
.. code-block:: python

   # config/settings.py
   MIGRATION_STAGES_BASELINE = {"shop": "0003_alter_order_options"}

.. code-block:: console

   $ python manage.py check
   System check identified no issues (0 silenced).

"""
REMOVAL_OF_PHONE = """
.. code-block:: diff

   # shop/models.py
   -    phone = models.CharField(max_length=20)

"""


def complete_story(page: Path, story: str) -> str:
    """Add the steps that a page only describes in words."""
    if page.stem == "adopting":
        after = "If your latest migrations"
        return HISTORY + story.replace(after, BASELINE + after)
    if "0002_clean_up.py" in story:
        return REMOVAL_OF_PHONE + story
    has_migrations = "# shop/migrations/" in story or "price_decimal" in story
    if page.stem in {"changes", "stages"} and has_migrations:
        later = "In a later release, drop the column"
        return story.replace(later, DEPLOYMENT + later) + DEPLOYMENT
    return story


def split_into_stories(page: Path) -> list[str]:
    """Split a page at each fresh shop, which includes every recipe in changes.rst."""
    separator = END_OF_RECIPE if page.stem == "changes" else r"\n\.\. A fresh shop\.\n"
    return re.split(separator, page.read_text())


STORIES = {
    f"{page.stem}-{number}": story
    for page in PAGES
    if page.stem not in {*WITH_SERVERS, "README"}
    for number, text in enumerate(split_into_stories(page))
    if "python manage.py" in (story := complete_story(page, text))
}
STORIES |= {
    path.stem: f".. code-block:: yaml\n\n{indent(path.read_text(), '   ')}"
    for path in sorted(ROOT.glob("docs/examples/ci/*.yml"))
}


@pytest.mark.slow
@pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite.")
@pytest.mark.parametrize("name", STORIES)
def test_commands_print_what_the_page_shows(
    name: str, deployed_shop: Path, tmp_path: Path, processes: ForkServer
) -> None:
    """Write the files that part of a page shows, and run its commands.

    ``follow_story()`` asserts that each command prints what the page says it does.
    """
    shop = Shop(deployed_shop, tmp_path, processes)

    follow_story(shop, STORIES[name])


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_settings_that_a_page_names_exist(page: Path) -> None:
    text = page.read_text()
    names = set(re.findall(r"\b(?:MIGRAT[A-Z]+|SYZYGY)_[A-Z_]+\b", text))

    others = {"MIGRATION_MODULES", "SYZYGY_TEST_DB", "SYZYGY_TEST_TERMINAL"}
    assert names <= {*conf.SETTINGS, *others}


@pytest.mark.slow
def test_generated_text_is_up_to_date() -> None:
    result = subprocess.run(
        [sys.executable, ROOT / "docs" / "generate.py", "--check"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr


def test_readme_begins_with_the_commands_and_a_deployment_that_succeeds() -> None:
    lines = (ROOT / "README.rst").read_text().splitlines()
    for command in ("manage.py migrate  ", "pip install", "demo/run.py", "bin/pytest"):
        assert command in "".join(lines[:45])
    assert "... OK" in "".join(lines[:60])
    assert "error[" not in "".join(lines[:60])
    assert "error[" in "".join(lines[60:])
    assert len(lines) < 200
