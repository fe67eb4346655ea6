"""The codes of all findings, for callers that mustn't spend time on importing checks.

A test keeps these lists equal to the registry and to the documentation.
"""

# The check "unsafe" reports a finding under the code of the rule that refuses it.
RULE_CODES = {
    "add-unique-field",
    "adds-and-drops",
    "alter-generated",
    "alter-join-table",
    "alter-order",
    "alter-target",
    "alter-type",
    "ambiguous-plan",
    "ambiguous-stage",
    "both-stages",
    "convert-fields",
    "existing-table",
    "no-constraint",
    "primary-key",
    "rename-by-sql",
    "rename-column",
    "rename-field",
    "rename-model",
    "rename-table",
    "replace-field",
    "unique-by-sql",
}
CHECK_CODES = {
    "atomic-backfill",
    "constraint-gap",
    "copy-then-drop",
    "default-hides-rows",
    "duplicate-default",
    "edited-migration",
    "empty-backfill",
    "irreversible",
    "long-lock",
    "longer-array-items",
    "lossy-conversion",
    "missing-migration",
    "new-foreign-key",
    "nulls-not-filled",
    "removed-foreign-key",
    "rename-content-type",
    "shared-default",
    "shared-key",
    "staged-rename",
    "stale-save",
    "third-party",
    "undeclared-stage",
    "unsafe",
    "wrong-stage",
}
CODES = RULE_CODES | CHECK_CODES
