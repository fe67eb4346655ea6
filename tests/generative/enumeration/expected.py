"""The known faults and intended differences from Django."""

import re
from dataclasses import dataclass

from tests.generative.enumeration.alphabet import FIELDS, ONE_OFF_DEFAULT
from tests.generative.enumeration.results import Finding, Kind, Result


@dataclass(frozen=True)
class Expected:
    """A difference, and the sentence of the manual that describes it.

    A known fault needs no sentence if it only stops a command, or changes a name.
    """

    reason: str
    kinds: set[Kind]
    page: str = ""
    sentence: str = ""
    # Regular expressions for the whole name of the case, the database and the pipeline.
    cases: str = ".*"
    databases: str = ".*"
    pipelines: str = ".*"
    # A regular expression for all the details of the finding, each on its own line.
    details: str = "(?s:.*)"

    def covers(self, result: Result, finding: Finding) -> bool:
        """Return whether a finding is this difference, and nothing else."""
        database, _, _ = result.setting.partition(",")
        return bool(
            finding.kind in self.kinds
            and re.fullmatch(self.cases, result.name)
            and re.fullmatch(self.databases, database)
            and re.fullmatch(self.pipelines, finding.pipeline)
            and re.fullmatch(self.details, "\n".join(finding.details))
        )


# The value of the changed field in the row that the old release inserts.
OLD_VALUE = r"shop_book\.(f|f_\w+|g|other) of row 108"
THIS_CENTURY = r"'?20(?!01)\d\d-\d\d-\d\d[ \d:.+]*'?"
REJECTED_VALUE = (
    r"(?s).*(constraint failed|invalid foreign key|invalid input syntax|violates "
    r"|contains null values|is violated by some row|Invalid use of NULL|Data truncated"
    r"|[Ii]ncorrect \w+ value|Invalid JSON|constraint fails).*"
)
# Django takes a field with another name for a new one, unless it is the same field.
LOSES_COLUMN = r"(\w+>(absent|int_f_id|int_g)|(int_f_id|int_g)>\w+)"
GAINS_COLUMN = r"((absent|int_f_id|int_g)>\w+|\w+>(int_f_id|int_g))"
FORGETS_COLUMN = (
    r"\w+>(forget|loosen_then_forget|drop_constraint_\w+|forget_with_field"
    r"|\w+_forget_field)>\w+"
)
COLUMN = r"shop_book: (?!.*(CONSTRAINT|INDEX|KEY)).*"
# MySQL has named the indexes of up to three foreign keys, which now get Django's names.
RENAMED_INDEXES = (
    r"lacks (.* KEY `\w+)_fk_\w+(` .*)\nhas \1\2"
    r"|lacks (.* KEY `\w+)_fk_\w+(` .*)\nlacks (.* KEY `\w+)_fk_\w+(` .*)"
    r"\nhas \3\4\nhas \5\6"
    r"|lacks (.* KEY `\w+)_fk_\w+(` .*)\nlacks (.* KEY `\w+)_fk_\w+(` .*)"
    r"\nlacks (.* KEY `\w+)_fk_\w+(` .*)\nhas \7\8\nhas \9\10\nhas \11\12"
)
INDEX_NAMED_AFTER_KEY = r"lacks (.* KEY `\w+)(` .*)\nhas \1_fk_\w+\2"
OWN_INDEX = r"has shop_book_readers: KEY `\w+` \(`book_id`\)"
# The lines are sorted, so that index may also come between two renamed ones.
OWN_INDEX_BETWEEN = (
    r"lacks (?P<first>.* KEY `\w+)_fk_\w+(?P<first_key>` .*)"
    r"\nlacks (?P<second>.* KEY `\w+)_fk_\w+(?P<second_key>` .*)"
    rf"\nhas (?P=first)(?P=first_key)\n{OWN_INDEX}\nhas (?P=second)(?P=second_key)"
)
# How a row shows each default of the alphabet.
DEFAULTS = {
    "11": "11",
    "'11'": "11",
    "12": "12",
    "'12'": "12",
    "get_default": "13",
    "False": "0|false",
    "dict": r"\{\}",
    "timezone.now": THIS_CENTURY,
    "uuid.uuid4": "random",
}


def _get_default(field: str) -> str:
    """Return a pattern for the value of a field in a row that doesn't mention it."""
    if default := re.search(r"default=([^,)]+)", field):
        return DEFAULTS[default[1]]
    if "null=True" in field:
        return "NULL"
    one_off = rf"{ONE_OFF_DEFAULT}(\.0+)?"
    return f"{one_off}|" if "blank=True" in field else one_off


RESTORED_NAME = (
    "A rollback can restore a constraint or index under a different generated name"
)

INTENDED = [
    Expected(
        reason="A plain migrate refuses a conversion that can't be converted back.",
        page="converting.rst",
        sentence=(
            "If you stop the old release and skip ``--pre-deploy``, ``migrate`` runs "
            "the check before it converts any rows."
        ),
        kinds={Kind.STOPS, Kind.STOPS_WHERE_DJANGO_LOSES},
        details=r"(?s).*error\[lossy-conversion\].*",
    ),
    *(
        Expected(
            reason="The old release's row gets the default of a new field's last form.",
            page="rare-cases.rst",
            sentence=(
                "If a rollout adds a field and then alters it, rows that the old "
                "release inserts can get the field's second default."
            ),
            kinds={Kind.OLD_ROW},
            cases=rf"add/\w+/\w+>{name}",
            details=rf"{OLD_VALUE} is '?({_get_default(field)})'?, not (?!missing).*",
        )
        for name, field in FIELDS.items()
        if field
    ),
    Expected(
        reason="The new release writes a text that the old column can't take.",
        page="converting.rst",
        sentence=(
            "During the rollout, a write that can't be converted fails with the same "
            "database error."
        ),
        kinds={Kind.NEW_RELEASE, Kind.NEW_ACTION},
        cases=r"pair/syzygy/(bool|date|datetime|uuid\w*)>(char|text)\w*",
        details=r".*(invalid input syntax|Incorrect date\w* value).*",
    ),
    Expected(
        reason="A release writes a number that the other column can't take.",
        page="converting.rst",
        sentence=(
            "During the rollout, a write that can't be converted fails with the same "
            "database error."
        ),
        kinds={Kind.OLD_ACTION, Kind.NEW_ACTION},
        cases=r"(pair|remove)/syzygy/(int_column>positive|positive>int_column)",
        details=r"It can't write -1 to other: .*",
    ),
    Expected(
        reason="A release's largest value doesn't fit the other column.",
        page="converting.rst",
        sentence=(
            "During the rollout, a write that can't be converted fails with the same "
            "database error."
        ),
        kinds={Kind.LARGEST_IN_CONVERSION},
        details=r".*them: (Data|Integrity|Operational)Error: .*",
    ),
    Expected(
        reason="After the rollout, the new release writes a text that is no time.",
        page="rare-cases.rst",
        sentence=(
            "When Syzygy rolls back a conversion, it fails on text that the old field "
            "can't store and tells you which row it's in."
        ),
        kinds={Kind.ROLLBACK_STOPS},
        cases="pair/syzygy/datetime>text",
        databases="SQLite",
        pipelines="rollback",
        details=r"(?s).*a value that the old field can store.*",
    ),
    Expected(
        reason="A required column that no model has stays optional.",
        page="rare-cases.rst",
        sentence=(
            "A required column that's no longer in any model keeps a default or allows "
            "NULL, so the new release can insert rows."
        ),
        kinds={Kind.SCHEMA},
        cases=rf"state/django/{LOSES_COLUMN}|handwritten/django/{FORGETS_COLUMN}",
        # PostgreSQL 18 also lists NOT NULL as a constraint.
        details=rf"(lacks shop_book: .*NOT NULL.*\n){{1,2}}has {COLUMN}",
    ),
    Expected(
        reason="A rollback obeys a unique constraint that only the state has.",
        page="rare-cases.rst",
        sentence=(
            "If a rollback restores a required column in a large table but restores "
            "its unique constraint only in the state, the column allows NULL until you "
            "give every row a value."
        ),
        kinds={Kind.ROLLBACK_SCHEMA},
        cases=r"handwritten/django/\w+>forget_\w+_remove_field>\w+",
        details=(rf"(lacks shop_book: .*(NOT NULL|UNIQUE).*\n){{1,3}}has {COLUMN}"),
    ),
    Expected(
        reason="MySQL shortens a unique index that has left only the state.",
        page="rare-cases.rst",
        sentence=(
            "If you then drop one of a unique constraint's columns, MySQL keeps "
            "enforcing it on the others, with or without Syzygy."
        ),
        kinds={Kind.INVALID_ROW},
        cases=r"handwritten/django/(together|unique)>forget_\w+_remove_field>\w+",
        databases="MySQL",
        details=r"The new release can insert a book twice\.",
    ),
    Expected(
        reason="A new column that no model has keeps its temporary default.",
        page="rare-cases.rst",
        sentence="keeps its temporary default until a model has a field for it",
        kinds={Kind.SCHEMA},
        cases=rf"database/django/{GAINS_COLUMN}",
        details=rf"(lacks shop_book: .*\n){{1,2}}has {COLUMN}",
    ),
    Expected(
        reason="The old release's row gets the time of the server.",
        page="limits.rst",
        sentence=(
            "each row that the old release inserts gets the database's current time."
        ),
        kinds={Kind.OLD_ROW},
        cases=r"\w+/\w+/\w+>datetime",
        details=rf"{OLD_VALUE} is {THIS_CENTURY}, not '?2001-02-03 .*",
    ),
    Expected(
        reason="A new key numbers the rows in the order that a backfill has left.",
        page="rare-cases.rst",
        sentence="PostgreSQL numbers them in storage order",
        kinds={Kind.KEY_ORDER},
        cases=r"remove/django/\w+>(int|auto)_key",
        databases="PostgreSQL",
        details=r"(shop_book\.id of row \d+ is \d, not \d\n?)+",
    ),
    Expected(
        reason="Syzygy stops where Django would truncate a value.",
        page="rare-cases.rst",
        sentence=(
            "Syzygy fails instead, including when it unapplies the opposite change."
        ),
        kinds={Kind.STOPS, Kind.STOPS_WHERE_DJANGO_LOSES, Kind.ROLLBACK_STOPS},
        cases=r"\w+/\w+/((uuid\w*|datetime)>char\w+|char\w+>(?!char)\w+)",
        databases="PostgreSQL",
        details=r"(?s).*value too long for type character varying.*",
    ),
    Expected(
        reason="Django leaves the default of a text column behind.",
        page="rare-cases.rst",
        sentence="it leaves some text columns' defaults behind",
        kinds={Kind.SCHEMA},
        databases="MySQL|MariaDB",
        details=r"lacks (\w+: `\w+` (?:longtext|json).*?) DEFAULT \S+(.*)\nhas \1\2",
    ),
    Expected(
        reason="A change is postponed behind a postponed rename.",
        page="rare-cases.rst",
        sentence="Later changes to the field have to wait too.",
        kinds={Kind.RENAME_CHANGES_VERDICT},
        cases=r"renamed/django/\w+>(check|unique)>rename_model>int_null\w*",
        details=r"migrate --pre-deploy, the applied files: none instead of int_null\w*",
    ),
    Expected(
        reason="Only the key of a deleted model has kept NULL out of the row.",
        page="stages.rst",
        sentence="A removed foreign key loses its constraint",
        kinds={Kind.INVALID_ROW},
        cases="reference/django/forbid_null>remove_to_field",
        details=r"(The (new|old) release can write NULL to f\.\n?)+",
    ),
    Expected(
        reason="A key with DO_NOTHING has no constraint during the rollout.",
        page="rare-cases.rst",
        sentence=(
            "there's no constraint during the rollout, so the deletion succeeds and "
            "leaves a dangling key."
        ),
        kinds={Kind.DANGLING_KEY},
        cases=r"\w+/\w+/(do_nothing>(no_\w+|loose_cascade)|loose_cascade>do_nothing)",
    ),
    Expected(
        reason="Django's makemigrations writes a new permission to a postponed file.",
        page="rare-cases.rst",
        sentence="These run with the rest of their migration",
        kinds={Kind.NOT_PROVIDED},
        cases="beside/django/add_(permission|proxy)",
    ),
    Expected(
        reason="An extension or a collation is in the same file as a removal.",
        page="rare-cases.rst",
        sentence=(
            "A PostgreSQL extension or collation is postponed if it shares a file with "
            "a post-deploy operation."
        ),
        kinds={Kind.NOT_PROVIDED},
        cases="beside/django/add_(extension|collation)",
    ),
    Expected(
        reason="A release writes a number that only an unsigned column can hold.",
        page="mysql.rst",
        sentence="Syzygy ignores that extra range.",
        kinds={Kind.OLD_ACTION, Kind.NEW_ACTION},
        cases=r".*positive.*",
        databases="MySQL|MariaDB",
        details=r"It can't insert its largest values .*Out of range value.*",
    ),
]

# These are rare, and would be better fixed.
KNOWN_FAULTS = [
    Expected(
        reason="The first type can't store the default that the old release's row has.",
        page="rare-cases.rst",
        sentence=(
            "If the original type can't store that value, a rollback fails until you "
            "fix those rows."
        ),
        kinds={Kind.ROLLBACK_STOPS},
        cases="add/django/.*",
        pipelines="rollback",
        details=REJECTED_VALUE,
    ),
    Expected(
        reason="The old field rejects the placeholder of a field that was removed.",
        page="rare-cases.rst",
        sentence=(
            "If the old field rejects it, the rollback fails until you fix the rows."
        ),
        kinds={Kind.ROLLBACK_STOPS},
        cases="remove/syzygy/.*",
        pipelines="rollback",
        details=r"(?s).*a value that the old field can store.*",
    ),
    Expected(
        reason="Django writes a file that it can neither apply nor revert.",
        page="rare-cases.rst",
        sentence=(
            "Syzygy can apply such a migration in two stages, but can't unapply it."
        ),
        kinds={Kind.CRASH},
        cases=r"reference/\w+/remove>remove_to_field",
        pipelines="rollback",
        details=r"(?s).*Delete model Review: No such model or field.*",
    ),
    Expected(
        reason="Django's files delete a parent, and drop the key of its child with it.",
        page="rare-cases.rst",
        sentence="a rollback doesn't restore the foreign key to the parent.",
        kinds={Kind.ROLLBACK_SCHEMA},
        cases=r"model/\w+/(remove_parent>remove_unmanaged|add_unmanaged>remove_parent)",
        details=r"lacks shop_book: .*FOREIGN KEY \(.?item_ptr_id.*",
    ),
    Expected(
        reason="A negated check is added while its converted column allows NULL.",
        page="rare-cases.rst",
        sentence="A condition can keep a redundant ``IS NOT NULL``.",
        kinds={Kind.SCHEMA, Kind.ROLLBACK_SCHEMA},
        cases=r"reference/\w+/\w+>(add|remove)_check",
        # MariaDB rewrites NOT (f = 19 AND f IS NOT NULL) as f <> 19 OR f IS NULL.
        details=r"(?i)lacks .*not_19.*\nhas .*not_19.* (IS NOT|OR \S+ IS) NULL.*",
    ),
    Expected(
        reason="Django only renames a column whose index changes too.",
        page="rare-cases.rst",
        sentence="on SQLite, that index can block a rollback until you drop it.",
        kinds={Kind.SCHEMA, Kind.ROLLBACK_STOPS},
        cases=r"add/django/(int_column>int_index|int_index>int_column)",
        databases="SQLite",
        details=r"(lacks|has) shop_book: CREATE INDEX .*|(?s:.*error in index .*)",
    ),
    Expected(
        reason="A restored unique constraint has Django's name, not the server's.",
        page="rare-cases.rst",
        sentence=RESTORED_NAME,
        kinds={Kind.ROLLBACK_SCHEMA},
        databases="PostgreSQL|MySQL|MariaDB",
        details=(
            r"lacks (.* )\w+_key( .*)\nlacks (.* )\w+_key( .*)"
            r"\nhas \1\w+_uniq\2\nhas \3\w+_uniq\4"
            r"|lacks (.* UNIQUE KEY `)f(` .*)\nhas \5\w+_uniq\6"
        ),
    ),
    Expected(
        reason="A restored check of a field has Django's name, not the server's.",
        page="rare-cases.rst",
        sentence=RESTORED_NAME,
        kinds={Kind.ROLLBACK_SCHEMA},
        cases=r"remove/\w+/positive>\w+",
        databases="PostgreSQL",
        details=r"lacks (.* shop_book_f)(_check .*)\nhas \1_[0-9a-f]{8}\2",
    ),
    Expected(
        reason="The index of a restored foreign key has another name.",
        page="rare-cases.rst",
        sentence=RESTORED_NAME,
        kinds={Kind.ROLLBACK_SCHEMA},
        databases="MySQL|MariaDB",
        details=RENAMED_INDEXES,
    ),
    Expected(
        reason="A restored foreign key has an index that MySQL wouldn't need.",
        page="rare-cases.rst",
        sentence="give a restored foreign key an index it doesn't need.",
        kinds={Kind.ROLLBACK_SCHEMA},
        cases="model/.*",
        databases="MySQL|MariaDB",
        details=rf"(?:{RENAMED_INDEXES})\n{OWN_INDEX}|{OWN_INDEX_BETWEEN}",
    ),
    Expected(
        reason="A rename is between a new unique constraint and its removal.",
        page="rare-cases.rst",
        sentence=(
            "If one of them lifts a restriction that the postponed migration adds, "
            "Syzygy rejects the rollout."
        ),
        kinds={Kind.RENAME_CHANGES_VERDICT},
        cases=r"renamed/django/int_default>int_unique>rename_\w+>int_\w+",
        details=(
            r".* the status: declined instead of succeeded\n"
            r".* the errors: ambiguous-plan instead of none"
            r"(\n.* the applied files: none instead of \w+)?"
        ),
    ),
    Expected(
        reason="The rows of a model aren't counted under its future name.",
        page="rare-cases.rst",
        sentence=(
            "When a model's rename is postponed, ``migrate --pre-deploy`` doesn't warn "
            "about rows that violate constraints added after the rename."
        ),
        kinds={Kind.RENAME_CHANGES_VERDICT},
        cases="renamed/django/int_null>(check|unique)>rename_model>int_unique",
        details="migrate --pre-deploy, the warnings: none instead of one without .*",
    ),
    Expected(
        reason="A rename is the previous file, so a plain migrate sees no new field.",
        page="checks.rst",
        sentence=(
            "It counts as new if it's added in the same deployment or in the previous "
            "migration."
        ),
        kinds={Kind.RENAME_CHANGES_VERDICT},
        cases=r"renamed/django/absent>int_null_default>rename_\w+>backfill",
        pipelines="plain",
        details=r"(?s).* the errors: none instead of empty-backfill\n.*",
    ),
    Expected(
        reason="A renamed column that allows NULL gets no temporary default.",
        page="rare-cases.rst",
        sentence=(
            "If a single rollout renames a field or its model, makes the field "
            "nullable, and removes it, the new release's rows get NULL instead of the "
            "field's old default."
        ),
        kinds={Kind.RENAME_CHANGES_TABLES},
        cases=r"renamed/django/int_default>(.*>)?int_null\w*>(.*>)?absent",
        details=rf"After migrate --pre-deploy:\nlacks {COLUMN}11.*\nhas {COLUMN}",
    ),
    Expected(
        reason="A foreign key that becomes unique and returns has another index name.",
        kinds={Kind.SCHEMA},
        cases=r"back/django/fk\w*>one\w*",
        databases="MySQL|MariaDB",
        details=INDEX_NAMED_AFTER_KEY,
    ),
    Expected(
        reason="A rollback can't cast a temporary default back to an integer.",
        kinds={Kind.ROLLBACK_STOPS},
        cases="add/django/int_db_default>(bool|char10_index)",
        databases="PostgreSQL",
        details=r"(?s).*default for column .f. cannot be cast automatically.*",
    ),
    Expected(
        reason="A rollback that waits for rows to be fixed adds a field's check twice.",
        kinds={Kind.ROLLBACK_STOPS},
        cases=r"\w+/django/positive>bigint",
        databases="MySQL",
        details=r"(?s).*Duplicate check constraint name.*",
    ),
    Expected(
        reason="MySQL can't keep a temporary default in a column that becomes JSON.",
        kinds={Kind.STOPS},
        cases=r"add/django/\w+>json",
        databases="MySQL",
        details=r"(?s).*JSON column 'f' can't have a default value.*",
    ),
    Expected(
        reason="A new unique field loses the function that was to fill the old rows.",
        page="rare-cases.rst",
        sentence="``migrate`` lists them and leaves the column nullable.",
        kinds={Kind.SCHEMA},
        cases="add/django/uuid_unique>text",
        pipelines="staged",
        details=rf"(lacks shop_book: .*NOT NULL.*\n){{1,2}}has {COLUMN}",
    ),
    Expected(
        reason="As in Django, unique_together can't be altered once its field is gone.",
        kinds={Kind.FAILS_WITHOUT_REFUSING},
        cases="replaced/django/(convert|rename_then_add)>together>remove_last",
        details=r"(?s).*(no field named 'f_before'|error in index).*",
    ),
]
EXPECTED = [*INTENDED, *KNOWN_FAULTS]


def find_reason(result: Result, finding: Finding) -> str | None:
    """Return why a finding is expected, if it is."""
    for expected in EXPECTED:
        if expected.covers(result, finding):
            return expected.reason
    return None


def find_faults(result: Result) -> list[Finding]:
    """Return the findings of a case that must not be."""
    return [
        finding
        for finding in result.findings
        if finding.kind.is_fault and not find_reason(result, finding)
    ]
