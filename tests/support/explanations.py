"""Turn the examples that ``check_migrations --explain`` shows into migration files."""

import re
import textwrap

from syzygy.checks.check_migrations.explanations import get_explanations, read_rules
from tests.support.project import Project
from tests.support.repository import commit

HEADER = """\
from django.db import migrations, models
from django.db.models.functions import Cast; from syzygy import Stage
from syzygy.operations import *
{more}
fill = print  # Some examples pass this to RunPython.
class Migration(migrations.Migration):
    dependencies = [("shop", "{previous}")]
{body}
"""
POSTGRES = """\
from django.contrib.postgres.constraints import ExclusionConstraint
from django.contrib.postgres.operations import AddIndexConcurrently
"""
IMPORT = re.compile(r"^(?:from \S+ )?import [^(\n]+\n", re.MULTILINE)
ARRAY = "from django.contrib.postgres.fields import ArrayField\n"
# Extra fields that the product needs for a particular code's examples.
BRAND = '"brand", models.ForeignKey("shop.Brand", models.CASCADE)'
DEPLOYED_FIELDS = {
    "alter-join-table": '"brands", models.ManyToManyField("shop.Brand")',
    "alter-order": BRAND,
    "alter-target": BRAND,
    "longer-array-items": '"tags", ArrayField(models.CharField(max_length=10))',
    "removed-foreign-key": BRAND,
}
OLD_CONSTRAINT = 'models.UniqueConstraint(fields=["name", "sku"], name="old")'
DEPLOYED_OPERATIONS = {
    "constraint-gap": f'AddConstraint("product", {OLD_CONSTRAINT})',
    "joined-backfill": (
        f'AddField("product", {BRAND}), '
        'migrations.AddField("brand", "code", models.IntegerField(null=True))'
    ),
    "lost-index": 'AddIndex("product", models.Index(fields=["sku"], name="by_sku"))',
    "no-constraint": f'AddConstraint("product", {OLD_CONSTRAINT})',
    **{
        code: f'AddField("product", {field})' for code, field in DEPLOYED_FIELDS.items()
    },
}
EXPLANATIONS = get_explanations() | read_rules()


def write_class_bodies(project: Project, *bodies: str) -> None:
    """Write "0002_change", "0003_change", and so on, given each class's body as source.

    Any imports in a body are moved to the top of its file.
    """
    previous = "0001_initial"
    for number, body in enumerate(bodies, start=2):
        more = POSTGRES if "AddIndexConcurrently" in body or "Exclusion" in body else ""
        if "ArrayField" in body:
            more += ARRAY
        if "Decimal(" in body:
            more += "from decimal import Decimal\n"
        if "uuid." in body:
            more += "import uuid\n"
        text = textwrap.dedent(body)
        more += "".join(IMPORT.findall(text))
        text = textwrap.indent(IMPORT.sub("", text), "    ")
        name = f"{number:04}_change"
        project.write(
            "shop", name, HEADER.format(previous=previous, body=text, more=more)
        )
        project.forget("shop", name)
        previous = name


def commit_prerequisites(project: Project, code: str) -> None:
    """Add whatever else a code's examples need to the first migration."""
    if code in DEPLOYED_OPERATIONS:
        initial = project.path("shop", "0001_initial").read_text()
        addition = f"migrations.{DEPLOYED_OPERATIONS[code]}"
        source = f"{ARRAY}{initial}    operations += [{addition}]\n"
        project.write("shop", "0001_initial", source)
        commit()


def read_examples(code: str) -> dict[str, list[str]]:
    """Return the code blocks after "Bad" and "Good" in a code's documentation."""
    _, *parts = re.split(r"^(?:Bad|Good)\b", EXPLANATIONS[code], flags=re.MULTILINE)
    return {
        kind: re.findall(r"::\n\n((?:    .*\n?|\n)+)", text)
        for kind, text in zip(("bad", "good"), parts, strict=False)
    }


# A new migration file isn't enough to trigger these codes.
NEED_MORE_THAN_A_FILE = {
    "edited-migration",
    "fired-trigger",
    "lossy-conversion",
    "unsafe-rebuild",
    "missed-rows",
    "missing-migration",
    "third-party",
}
