"""Every code that the package passes to ``make_error()`` is named by a test."""

import ast
from collections.abc import Iterator

from tests.support import ROOT
from tests.support.commands import run


def find_codes(source: str) -> Iterator[str]:
    """Yield the first argument of each call to ``make_error()`` in a module."""
    for statement in ast.parse(source).body:
        for node in ast.walk(statement):
            match node:
                case ast.Call(func=ast.Name("make_error"), args=[code, *_]):
                    yield from find_values(code, scope=statement)


def find_values(argument: ast.expr, scope: ast.stmt) -> list[str]:
    """Return the value of a literal, or every literal that's assigned to a variable."""
    assigned = [
        node.value
        for node in ast.walk(scope)
        if isinstance(node, ast.Assign)
        and ast.unparse(node.targets[0]) == ast.unparse(argument)
    ]
    # This raises ValueError for a computed code, so that it can't go unnoticed.
    return [ast.literal_eval(value) for value in assigned or [argument]]


def test_every_error_code_is_named_by_a_test() -> None:
    """If this fails, raise the error in a test, inside ``refused_with("code")``."""
    sources = [path.read_text() for path in ROOT.glob("syzygy/**/*.py")]
    codes = {
        code
        for source in sources
        if "make_error(" in source
        for code in find_codes(source)
    }
    tests = "".join(path.read_text() for path in ROOT.glob("tests/**/test_*.py"))

    unnamed = {code for code in codes if f'"{code}"' not in tests}

    assert codes
    assert unnamed == set()


def test_explain_knows_every_code_that_a_rollback_or_a_late_job_prints() -> None:
    """If this fails, add a section to ``syzygy/checks/migrate/codes.rst``."""
    codes = {
        ast.literal_eval(node.args[1])
        for path in ROOT.glob("syzygy/checks/migrate/*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Loss"
    }

    assert {"late-reverse", "stale-save"} <= codes
    for code in codes:
        assert run("check_migrations", "--explain", code).strip()
