"""The parts of Django that the alphabet deliberately leaves out.

Each extra field definition adds a thousand cases. ``test_alphabet`` fails if Django
gains something that isn't listed in the alphabet or here.
"""

# Each reason has the names that it applies to, separated by spaces.
OPERATIONS = {
    "makemigrations doesn't write it. The simulator has it.": "RunPython",
    "No model can have index_together since Django 5.1.": "AlterIndexTogether",
}

FIELD_CLASSES = {
    "Its column is that of a CharField.": (
        "EmailField FileField FilePathField ImageField SlugField URLField"
    ),
    "It differs only in its range from an integer field of the alphabet.": (
        "AutoField PositiveSmallIntegerField SmallAutoField"
    ),
    "It is rarely converted. The simulator adds, alters and removes it.": (
        "BinaryField DurationField GenericIPAddressField TimeField"
    ),
    "Only old migrations may use it.": (
        "CommaSeparatedIntegerField IPAddressField NullBooleanField"
    ),
    "It has no column of its own.": "Field ForeignObject",
    "Django adds it for order_with_respect_to, which the alphabet has.": "OrderWrt",
}

FIELD_OPTIONS = {
    "It has no effect on the schema or on the existing rows.": (
        "allow_files allow_folders allow_unicode choices decoder editable "
        "error_messages height_field help_text limit_choices_to match path protocol "
        "recursive related_query_name serialize storage swappable symmetrical "
        "through_fields unique_for_date unique_for_month unique_for_year unpack_ipv4 "
        "upload_to validators verbose_name width_field"
    ),
    "It only affects how a default is written.": "encoder",
    "No two inserts would have the same value. The simulator has it.": (
        "auto_now auto_now_add"
    ),
    "The alphabet passes it by position.": "on_delete to",
    "Django sets it, for example for a child model.": (
        "auto_created name parent_link rel"
    ),
    "Only ForeignObject has it.": "from_fields to_fields",
}
