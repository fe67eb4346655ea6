"""Summarize the results at the end of a run."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from tests.generative.enumeration.cases import Case, Family
from tests.generative.enumeration.expected import find_faults, find_reason
from tests.generative.enumeration.results import Finding, Kind, Result
from tests.support.diagnostics import find_diagnostics

EXAMPLES = 4


def summarize(cases: Sequence[Case], results: Sequence[Result]) -> Iterator[str]:
    """Yield the lines about the selected cases, of which some have results."""
    rollbacks = [
        (result.name, finding)
        for result in results
        for finding in result.findings
        if not finding.kind.is_fault
    ]
    faults = [(result.name, each) for result in results for each in find_faults(result)]
    for title, findings in (
        ("Rollbacks that Django can't do either", rollbacks),
        ("Faults", faults),
    ):
        if findings:
            yield f"\n{title}:"
            yield from _group(findings)
    yield ""
    reasons = Counter(reason for result in results for reason in _get_reasons(result))
    for reason, count in reasons.most_common():
        yield f"Expected in {count}: {reason}"
    events = Counter(event for result in results for event in set(result.events))
    for event, count in events.most_common():
        yield f"In {count}: {event}"
    yield ""
    yield from _count_by_family(cases, results)
    faulty = len({name for name, _ in faults})
    seconds = sum(result.seconds for result in results) / max(len(results), 1)
    yield f"{faulty} of {len(results)} cases have a fault. Each took {seconds:.2f} s."


def _group(findings: list[tuple[str, Finding]]) -> Iterator[str]:
    groups: dict[tuple[Kind, str], dict[str, Finding]] = defaultdict(dict)
    for name, finding in findings:
        groups[finding.kind, finding.shape].setdefault(name, finding)
    for (kind, shape), by_name in sorted(groups.items()):
        yield f"{len(by_name):5} x {kind}: {shape}".removesuffix(": ")
        for name in sorted(by_name, key=len)[:EXAMPLES]:
            yield f"          {name}, {by_name[name].place}"


def list_refusals(results: Sequence[Result]) -> Iterator[str]:
    """Yield the refused cases in which both releases work with Django, by reason."""
    groups = defaultdict(list)
    for result in results:
        for reason in _read_reasons(result.refusal):
            groups[reason].append(result.name)
    yield "\nRefused, although both releases work with Django:"
    for reason, names in sorted(groups.items()):
        yield f"{len(names):5} x {reason}"
        for name in sorted(names):
            yield f"          {name}"


def _read_reasons(refusal: str) -> set[str]:
    """Return each error of a refusal as one line, without its place and its advice."""
    reasons = set()
    for error in find_diagnostics(refusal, "error") or filter(None, [refusal]):
        problem, _, _ = error.partition("help: ")
        without_places = re.sub(r"--> .*", "", problem)
        without_names = re.sub(r"(\w+\.)?\d{4}_\w+", "_", without_places)
        reasons.add(" ".join(without_names.split()))
    return reasons


def _get_reasons(result: Result) -> set[str]:
    reasons = [find_reason(result, finding) for finding in result.findings]
    return {reason for reason in reasons if reason}


def _count_by_family(cases: Sequence[Case], results: Sequence[Result]) -> Iterator[str]:
    yield f"{'Family':11} {'Selected':>8} {'Run':>8} {'Faulty':>8}"
    for family in Family:
        selected = sum(case.family is family for case in cases)
        run = [result for result in results if result.name.startswith(f"{family}/")]
        faulty = sum(bool(find_faults(result)) for result in run)
        if selected:
            yield f"{family:11} {selected:8} {len(run):8} {faulty:8}"
