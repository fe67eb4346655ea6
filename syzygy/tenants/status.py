"""What ``migrate --status`` tells about many schemas: how many are at which stage."""

from collections.abc import Sequence
from typing import Any

from syzygy.tenants.survey import Schema, State, Survey

_DESCRIPTIONS = {
    State.CURRENT: "up to date",
    State.AHEAD: "migrated by a newer release",
    State.PENDING: "with pending migrations, and no rollout yet",
    State.EXPANDING: 'where "migrate --pre-deploy" has begun, and has not succeeded yet',
    State.EXPANDED: 'pre-deployed, waiting for "migrate"',
    State.APPLYING: 'where "migrate" has begun, and has not succeeded yet',
    State.HOLDING: "with drops that MIGRATION_DROP_DELAY holds back",
    State.UNDOING: "being undone",
    State.RELAXED: "with temporary changes left over",
}
_NAMES_SHOWN = 5


def as_text(survey: Survey) -> str:
    """Return a survey for people."""
    lines = [f"Schemas: {len(survey.records) + len(survey.unreadable)}"]
    for state, members in _group_by_state(survey).items():
        names = abbreviate(members)
        lines.append(f"  {len(members)} {_DESCRIPTIONS[state]}: {names}")
    if survey.unreadable:
        lines.append(f"  {len(survey.unreadable)} unreadable:")
    for schema, reason in survey.unreadable.items():
        lines.append(f"    {schema.name}: {reason}")
    lines.append(
        "For the rollouts and the next command of one: migrate --status --schema NAME"
    )
    return "\n".join(lines)


def as_json(survey: Survey) -> dict[str, Any]:
    """Return a survey for programs: all names by state, and the reasons of the unreadable."""
    groups = _group_by_state(survey)
    return {
        "schemas": {
            state.value: [schema.name for schema in members]
            for state, members in groups.items()
        },
        "unreadable": {
            schema.name: reason for schema, reason in survey.unreadable.items()
        },
    }


def abbreviate(members: Sequence[Schema]) -> str:
    """Return the first few names, and how many more there are."""
    names = ", ".join(schema.name for schema in members[:_NAMES_SHOWN])
    hidden = len(members) - _NAMES_SHOWN
    return f"{names} and {hidden} more" if hidden > 0 else names


def _group_by_state(survey: Survey) -> dict[State, list[Schema]]:
    groups: dict[State, list[Schema]] = {state: [] for state in State}
    for schema, record in survey.records.items():
        groups[record.state].append(schema)
    return {state: members for state, members in groups.items() if members}
