"""A bad example from ``--explain`` gets the same findings however it's submitted.

The tests rewrite each example in equivalent ways, and change the repository around it.
They only try a fixed sample of the combinations, unless you pass ``--all-pairs``.
"""

import ast
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from io import StringIO
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from syzygy.checks.registry import get_codes
from syzygy.diagnostics.codes import RULE_CODES
from tests.settings import VENDOR
from tests.support.commands import migrate, run
from tests.support.diagnostics import find_codes, find_warnings, refused_with
from tests.support.explanations import (
    EXPLANATIONS,
    NEED_MORE_THAN_A_FILE,
    commit_prerequisites,
    read_examples,
    write_class_bodies,
)
from tests.support.project import Project
from tests.support.relations import create
from tests.support.repository import commit, git
from tests.support.sql import execute
from tests.support.third_party import set_third_party

pytestmark = pytest.mark.slow

CODES = [
    code
    for code in EXPLANATIONS
    if code not in NEED_MORE_THAN_A_FILE
    if code not in {"early-upsert", "lost-stage", "one-column", "table-copy"}
    if VENDOR != "sqlite" or code != "long-lock"
]


def normalize(block: str) -> str:
    """Return an example with single quotes, and each operation on a line of its own."""
    *statements, assignment = ast.parse(dedent(block)).body
    assert isinstance(assignment, ast.Assign)
    assert isinstance(assignment.value, ast.List)
    operations = [f"    {ast.unparse(item)}," for item in assignment.value.elts]
    return "\n".join(
        [*map(ast.unparse, statements), "operations = [", *operations, "]"]
    )


def read_bad_example(code: str) -> list[str]:
    """Return the body of each migration class in a code's bad example."""
    return [normalize(block) for block in read_examples(code)["bad"]]


LIST = r"operations = \[\n((?s:.*))\n\]"
SQL = r"'((?:ALTER|CREATE|DELETE|UPDATE) [^']*)'"
REMOVAL = r"migrations.RemoveField\('product', '(\w+)'\)"
DROP = r"'ALTER TABLE shop_product DROP COLUMN \1'"
QUOTE = "`" if VENDOR == "mysql" else r'\\"'
# The comment ignores every code, but only for an operation that has no effect.
IGNORED_OPERATION = (
    f"    # syzygy: ignore[{', '.join(sorted(get_codes()))}]\n"
    "    migrations.AlterModelManagers('product', []),\n"
)

# The arguments for re.sub() that rewrite a normalized example.
REWRITES: dict[str, tuple[str, Any]] = {
    # The list of operations.
    "list_with_comment": (LIST, rf"operations = [\n{IGNORED_OPERATION}\1\n]"),
    "annotated_list": (LIST, rf"operations: list = [\n{IGNORED_OPERATION}\1\n]"),
    "tuple": (LIST, rf"operations = (\n{IGNORED_OPERATION}\1\n)"),
    "extended_list": (LIST, r"operations = []\noperations += [\n\1\n]"),
    "unpacked_list": (LIST, r"steps = [\n\1\n]\noperations = [*steps]"),
    # The operations.
    "capitalized_model": (r"\('product'", "('Product'"),
    "lowercase_model": (r"'(shop\.)?(Brand|Product)'", lambda name: name[0].lower()),
    "keywords": (
        r"((?:Add|Alter)Field)\(('\w+'), ('\w+'), ",
        r"\1(model_name=\2, name=\3, field=",
    ),
    "separate_state": (
        r"    (migrations\.(?!Run|Separate).*),",
        r"    migrations.SeparateDatabaseAndState([\1], [\1]),",
    ),
    "database_operations": (
        r"    (migrations\.Run.*),",
        r"    migrations.SeparateDatabaseAndState(database_operations=[\1]),",
    ),
    "removal_by_sql": (
        REMOVAL,
        rf"migrations.RunSQL({DROP}, '', state_operations=[\g<0>])",
    ),
    "removal_by_nested_sql": (
        REMOVAL,
        (
            "migrations.SeparateDatabaseAndState("
            rf"[migrations.RunSQL({DROP}, '')], [\g<0>])"
        ),
    ),
    # The SQL.
    "lowercase_sql": (SQL, lambda sql: sql[0].lower()),
    "sql_on_many_lines": (SQL, lambda sql: sql[0].replace(" ", r"\n\t")),
    "semicolon": (SQL, r"'\1;'"),
    "line_comment": (SQL, r"'-- Ticket 12\\n\1'"),
    "block_comment": (SQL, r"'/* Ticket 12 */ \1'"),
    "quoted_table": (r"(?<= )shop_\w+", rf"{QUOTE}\g<0>{QUOTE}"),
    "list_of_statements": (rf"RunSQL\({SQL}", r"RunSQL(['\1']"),
    "statement_with_parameters": (rf"RunSQL\({SQL}", r"RunSQL([('\1', [])]"),
    "one_script": (r"RunSQL\(\[(\w+), (\w+)\]", r"RunSQL(\1 + '; ' + \2"),
}


def rewrite(code: str, form: str) -> list[str]:
    """Return a code's bad example in another form."""
    pattern, replacement = REWRITES[form]
    return [re.sub(pattern, replacement, body) for body in read_bad_example(code)]


def list_forms(code: str) -> list[str]:
    """Return the forms that make a difference to a code's bad example."""
    example = "\n".join(read_bad_example(code))
    return [form for form in REWRITES if re.search(REWRITES[form][0], example)]


class PullRequest:
    """The branch "feature", with the migrations in web/shop/migrations."""

    def __init__(self, project: Project, move: Callable[[str], None]) -> None:
        self.project = project
        self.move = move

    def begin(self) -> None:
        Path(".gitignore").write_text("__pycache__")
        self.move("web/shop/migrations")
        commit()
        git("branch", "--move", "--force", "main")
        git("checkout", "-b", "feature")

    @contextmanager
    def on_main(self) -> Iterator[None]:
        """Commit the block's changes to the main branch."""
        git("checkout", "main")
        yield
        commit()
        git("checkout", "feature")

    def squash(self, pattern: str, *, delete: bool) -> None:
        """Replace each of the matching files with a squash that has its operations."""
        for path in sorted(self.project.path("shop", "").parent.glob(pattern)):
            replaces = f"    replaces = [('shop', '{path.stem}')]"
            source = f"{path.read_text()}\n{replaces}\n"
            self.project.write("shop", f"{path.stem}_squashed", source)
            if delete:
                path.unlink()


def move_into_src(branch: PullRequest) -> None:
    branch.move("web/src/shop/migrations")


def rename_the_apps_folder(branch: PullRequest) -> None:
    branch.move("web/store/migrations")


def squash_history(branch: PullRequest) -> None:
    branch.squash("0001_initial.py", delete=False)


def squash_and_delete_history(branch: PullRequest) -> None:
    branch.squash("0001_initial.py", delete=True)


def main_adds_a_migration(branch: PullRequest) -> None:
    with branch.on_main():
        branch.project.add("shop", "0002_tag", [create("Tag")])


def main_is_merged(branch: PullRequest) -> None:
    with branch.on_main():
        branch.project.add("press", "0001_initial", [create("Review")])
    git("merge", "main", "--no-edit")


def main_squashes_and_deletes_history(branch: PullRequest) -> None:
    with branch.on_main():
        squash_and_delete_history(branch)


def main_moves_into_src(branch: PullRequest) -> None:
    with branch.on_main():
        Path("web/src").mkdir()
        git("mv", "web/shop", "web/src/shop")


MOVES = [move_into_src, rename_the_apps_folder]
SQUASHES = [squash_history, squash_and_delete_history]
ADVANCES = [
    main_adds_a_migration,
    main_is_merged,
    main_squashes_and_deletes_history,
    main_moves_into_src,
]
EVENTS = {event.__name__: event for event in [*MOVES, *SQUASHES, *ADVANCES]}

# The combinations that are known to get other findings, and why.
KNOWN_LIMITS = {
    ("default-hides-rows", "separate_state"): "It also gets ambiguous-plan.",
    ("rename-content-type", "separate_state"): "Django keeps the content type's name.",
    ("replace-field", "removal_by_sql"): "It also gets ambiguous-stage.",
    ("replace-field", "removal_by_nested_sql"): "It gets ambiguous-stage instead.",
    **{
        ("runs-ahead", form): "The added operation makes it ambiguous-plan instead."
        for form in ["list_with_comment", "annotated_list", "tuple"]
    },
}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    step = 1 if metafunc.config.getoption("all_pairs") else 4
    if metafunc.function is test_rewritten_example_gets_the_same_findings:
        forms = {code: list_forms(code) for code in CODES}
        metafunc.parametrize(("code", "form"), sample(forms, step))
    elif metafunc.function is test_change_to_the_repository_keeps_the_findings:
        events = {code: list(EVENTS) for code in CODES}
        metafunc.parametrize(("code", "event"), sample(events, step))
    elif metafunc.function is test_squash_of_an_unsafe_example_is_still_rejected:
        # "convert-fields" comes from a check, and the checks skip squashes.
        codes = [code for code in RULE_CODES if code != "convert-fields"]
        metafunc.parametrize("code", codes[::step])


def sample(variants: Mapping[str, Sequence[str]], step: int) -> list[Any]:
    """Pair each code with every ``step``-th of its variants, starting at another one.

    Keep all the variants of "copy-then-drop", since missing that error loses data.
    """
    pairs = []
    for number, (code, names) in enumerate(variants.items()):
        for name in names if code == "copy-then-drop" else names[number % step :: step]:
            reason = KNOWN_LIMITS.get((code, name))
            marks = [pytest.mark.xfail(reason=reason)] if reason else []
            pairs.append(pytest.param(code, name, marks=marks))
    return pairs


def check_since(ref: str) -> set[tuple[str, str]]:
    """Return the level and code of each finding, whether or not the command fails."""
    output = StringIO()
    with suppress(CommandError, SystemExit):
        call_command("check_migrations", "--since", ref, "--format=json", stdout=output)
    diagnostics = json.loads(output.getvalue())["diagnostics"]
    return {
        (diagnostic["level"], diagnostic["code"])
        for diagnostic in diagnostics
        if diagnostic["code"] or diagnostic["level"] != "note"
    }


def test_rewritten_example_gets_the_same_findings(
    committed_shop: Project, code: str, form: str
) -> None:
    commit_prerequisites(committed_shop, code)
    write_class_bodies(committed_shop, *read_bad_example(code))
    original = check_since("HEAD")

    write_class_bodies(committed_shop, *rewrite(code, form))

    assert original
    assert check_since("HEAD") == original


def test_change_to_the_repository_keeps_the_findings(
    committed_shop: Project, move_migrations: Any, code: str, event: str
) -> None:
    commit_prerequisites(committed_shop, code)
    branch = PullRequest(committed_shop, move_migrations)
    branch.begin()
    write_class_bodies(committed_shop, *read_bad_example(code))
    commit()
    original = check_since("main")

    EVENTS[event](branch)

    assert original
    assert check_since("main") == original


@pytest.mark.parametrize("delete", [False, True])
def test_squash_of_an_unsafe_example_is_still_rejected(
    committed_shop: Project, move_migrations: Any, code: str, delete: bool
) -> None:
    """The branch squashes its own files. The error's code is less specific then."""
    commit_prerequisites(committed_shop, code)
    branch = PullRequest(committed_shop, move_migrations)
    branch.begin()
    write_class_bodies(committed_shop, *read_bad_example(code))
    branch.squash("*_change.py", delete=delete)

    report = run("check_migrations", "--since", "main", status=1)

    assert find_codes(report, "error") in (["ambiguous-stage"], ["ambiguous-plan"])


ONLY_STAGE_IS_CHECKED = pytest.mark.xfail(
    reason="Only the stage and the losses of a squashed migration are checked."
)


@pytest.mark.parametrize(
    "code",
    [
        pytest.param("convert-fields", marks=ONLY_STAGE_IS_CHECKED),
        "copy-then-drop",
        pytest.param("wrong-stage", marks=ONLY_STAGE_IS_CHECKED),
    ],
)
def test_squash_of_another_example_is_still_rejected(
    committed_shop: Project, move_migrations: Any, code: str
) -> None:
    branch = PullRequest(committed_shop, move_migrations)
    branch.begin()
    write_class_bodies(committed_shop, *read_bad_example(code))
    branch.squash("*_change.py", delete=True)

    assert ("error", code) in check_since("main")


@pytest.mark.parametrize("event", [*MOVES, squash_history, *ADVANCES])
def test_change_to_the_repository_does_not_hide_an_edit(
    committed_shop: Project, move_migrations: Any, event: Callable[[PullRequest], None]
) -> None:
    """This is the bad example for "edited-migration"."""
    branch = PullRequest(committed_shop, move_migrations)
    branch.begin()
    initial = committed_shop.path("shop", "0001_initial")
    initial.write_text(initial.read_text().replace("max_length=100", "max_length=200"))
    commit()

    event(branch)

    assert check_since("main") == {("warning", "edited-migration")}


@pytest.mark.parametrize(
    "removal",
    [
        "migrations.RemoveField('product', 'sku')",
        "migrations.RunSQL('', '', [migrations.RemoveField('product', 'sku')])",
        (
            "migrations.SeparateDatabaseAndState("
            "state_operations=[migrations.RemoveField('product', 'sku')])"
        ),
    ],
    ids=["remove_field", "state_of_sql", "state_only"],
)
@pytest.mark.parametrize(
    "statement",
    [
        "editor.execute('UPDATE shop_product SET code = sku')",
        "editor.execute('INSERT INTO archive SELECT * FROM shop_product')",
        "editor.execute(ARCHIVE)",
        r"editor.execute('-- Ticket 12\nCALL copy_products()')",
        "apps.get_model('shop.Product').objects.update(code=models.F('sku'))",
    ],
    ids=["sql", "every_column", "constant", "comment_and_call", "orm"],
)
def test_copy_then_drop_is_found_in_python_code(
    committed_shop: Project, statement: str, removal: str
) -> None:
    copy = f"""
        def copy(apps, editor):
            {statement}

        stage = Stage.PRE_DEPLOY
        operations = [
            migrations.AddField("product", "code", models.IntegerField(null=True)),
            migrations.RunPython(copy, migrations.RunPython.noop),
        ]
    """
    write_class_bodies(committed_shop, copy, f"operations = [{removal}]")
    with committed_shop.path("shop", "0002_change").open("a") as file:
        file.write("ARCHIVE = 'INSERT INTO archive SELECT * FROM shop_product'")

    report = run("check_migrations", "--since", "HEAD", status=1)

    assert "copy-then-drop" in find_codes(report, "error")


# These three codes need a database, so "--since" doesn't report them.


@pytest.mark.parametrize("form", list_forms("missed-rows"))
def test_rewritten_example_still_misses_rows(
    committed_shop: Project, database: None, without_auth: None, form: str
) -> None:
    migrate()
    write_class_bodies(committed_shop, *rewrite("missed-rows", form))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_product (name, stock) VALUES ('Emma', 25)")
    output = migrate()

    assert find_warnings(output, "missed-rows")


@pytest.mark.parametrize("form", list_forms("lossy-conversion"))
def test_rewritten_example_is_still_a_lossy_conversion(
    committed_shop: Project, database: None, without_auth: None, form: str
) -> None:
    migrate()
    execute("INSERT INTO shop_product (name, stock) VALUES ('Emma', 25)")
    write_class_bodies(committed_shop, *rewrite("lossy-conversion", form))

    with refused_with("lossy-conversion"):
        migrate("--pre-deploy")


@pytest.mark.parametrize("form", list_forms("third-party"))
def test_rewritten_example_of_a_third_party_app_is_still_reported(
    committed_shop: Project,
    database: None,
    without_auth: None,
    monkeypatch: pytest.MonkeyPatch,
    form: str,
) -> None:
    """The example renames ``Token.key``, so "shop" gets that model."""
    set_third_party(monkeypatch, lambda label: label == "shop")
    token = "migrations.CreateModel('Token', [('key', models.IntegerField())])"
    write_class_bodies(committed_shop, f"operations = [{token}]")
    migrate()
    bodies = rewrite("third-party", form)
    write_class_bodies(committed_shop, f"operations = [{token}]", *bodies)

    report = run("check_migrations")

    assert find_warnings(report, "third-party")
