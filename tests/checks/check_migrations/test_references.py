"""Messages refer to ``--explain``, because the manual isn't installed with Syzygy."""

import ast
import re
from collections.abc import Iterator

from syzygy.checks.check_migrations import explanations
from syzygy.stages.recipes import RECIPES
from tests.support import ROOT
from tests.support.commands import run

MANUAL = re.compile(
    r"\b(in|see) the\s+(documentation|manual|README)|docs/|\.rst[ #>]", re.IGNORECASE
)
# Only the manual's page of settings shows the descriptions in conf.py.
MODULES = sorted(set(ROOT.glob("syzygy/**/*.py")) - {ROOT / "syzygy" / "conf.py"})


def read_constants() -> Iterator[str]:
    """Yield the package's constants as text, except for docstrings."""
    for module in MODULES:
        nodes = list(ast.walk(ast.parse(module.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings:
                yield str(node.value)


def explain_everything() -> dict[str, str]:
    topics = [
        "codes",
        "recipes",
        *RECIPES,
        *explanations.get_explanations(),
        *explanations.read_rules(),
        *explanations.read_losses(),
        *explanations.read_system_checks(),
        *explanations.OTHER_TOPICS,
    ]
    return {topic: run("check_migrations", "--explain", topic) for topic in topics}


def test_no_message_refers_to_the_manual() -> None:
    assert [text for text in read_constants() if MANUAL.search(text)] == []


def test_no_explanation_refers_to_the_manual() -> None:
    texts = explain_everything()

    assert [topic for topic in texts if MANUAL.search(texts[topic])] == []


def test_each_topic_that_a_message_or_explanation_names_is_explained() -> None:
    texts = explain_everything()
    sources = [module.read_text() for module in MODULES]
    # Join strings that continue on the next line.
    text = re.sub(r"""["']\n *f?["']""", "", "\n".join([*sources, *texts.values()]))

    named = set(re.findall(r"(?:--explain|\{EXPLAIN\}) ([a-z-]+)[\"`]", text))

    assert {"required-stops", "rollback"} <= named <= set(texts)
