"""Reading a migration's helpers takes time in proportion to their number."""

import ast
import runpy
from pathlib import Path
from unittest.mock import patch

from syzygy.analysis.function_source import read_nodes


def test_many_modules_are_each_parsed_once(tmp_path: Path) -> None:
    helpers = []
    for number in range(100):
        path = tmp_path / f"helper{number}.py"
        path.write_text(f"def helper():\n    return 'helper {number}'\n")
        helpers.append(runpy.run_path(str(path))["helper"])
    with patch("ast.parse", wraps=ast.parse) as parse:
        first = [read_nodes(helper) for helper in helpers]
        second = [read_nodes(helper) for helper in helpers]
    assert all(first)
    assert second == first
    assert parse.call_count == 100
