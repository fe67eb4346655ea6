"""The building blocks of the cases. Each case is named after the ones it uses."""

from dataclasses import dataclass

import django

from tests.generative.enumeration.design import Part

TO_AUTHOR = "'shop.Author', CASCADE, related_name='+'"
# The answer if makemigrations asks for the value of the existing rows.
ONE_OFF_DEFAULT = 14

# The definitions of a field. Each one is changed into each other one.
FIELDS = {
    "absent": "",
    "int": "f = IntegerField()",
    "int_null": "f = IntegerField(null=True)",
    "int_default": "f = IntegerField(default=11)",
    "int_null_default": "f = IntegerField(null=True, default=11)",
    "int_callable": "f = IntegerField(default=get_default)",
    "int_db_default": "f = IntegerField(db_default=12)",
    "int_unique": "f = IntegerField(unique=True)",
    "int_index": "f = IntegerField(db_index=True)",
    "int_key": "f = IntegerField(primary_key=True)",
    "int_column": "f = IntegerField(db_column='other')",
    "int_comment": "f = IntegerField(db_comment='note')",
    "int_tablespace": (
        "f = IntegerField(null=True, unique=True, db_tablespace='pg_default')"
    ),
    # These two have another name, and the column of another definition.
    "int_f_id": "f_id = IntegerField()",
    "int_g": "g = IntegerField(db_column='f')",
    "bigint": "f = BigIntegerField()",
    "positive": "f = PositiveIntegerField(default=11)",
    "auto_key": "f = BigAutoField(primary_key=True)",
    "decimal": "f = DecimalField(max_digits=8, decimal_places=2)",
    "decimal_wide": "f = DecimalField(max_digits=14, decimal_places=4, null=True)",
    "float": "f = FloatField(null=True)",
    "bool": "f = BooleanField(default=False)",
    "char10": "f = CharField(max_length=10)",
    "char20_null": "f = CharField(max_length=20, null=True)",
    "char10_index": "f = CharField(max_length=10, default='11', db_index=True)",
    "char20_unique": "f = CharField(max_length=20, null=True, unique=True)",
    "char10_collation": "f = CharField(max_length=10, db_collation=COLLATION)",
    "text": "f = TextField(blank=True)",
    "text_db_default": "f = TextField(null=True, db_default='12')",
    "date": "f = DateField(null=True)",
    "datetime": "f = DateTimeField(default=timezone.now)",
    "uuid": "f = UUIDField(null=True)",
    "uuid_unique": "f = UUIDField(unique=True, default=uuid.uuid4)",
    "uuid_key": "f = UUIDField(primary_key=True, default=uuid.uuid4)",
    "json": "f = JSONField(default=dict)",
    "generated": (
        "f = GeneratedField("
        "expression=F('n') + 1, output_field=IntegerField(), db_persist=True)"
    ),
    "fk": f"f = ForeignKey({TO_AUTHOR})",
    "fk_null": f"f = ForeignKey({TO_AUTHOR}, null=True)",
    "fk_loose": f"f = ForeignKey({TO_AUTHOR}, null=True, db_constraint=False)",
    "one": f"f = OneToOneField({TO_AUTHOR}, null=True)",
}
if django.VERSION >= (6, 1):
    FIELDS["fk_db_cascade"] = FIELDS["fk"].replace("CASCADE", "DB_CASCADE")

# One change of each kind, to be tried beside each thing that can refer to the field.
FIELD_CHANGES = {
    "add": ("", FIELDS["int_null"]),
    "add_required": ("", FIELDS["int_default"]),
    "remove": (FIELDS["int"], ""),
    "rename": (FIELDS["int"], "g = IntegerField()"),
    "rename_only_field": (FIELDS["int"], FIELDS["int_g"]),
    "rename_only_column": (FIELDS["int"], FIELDS["int_column"]),
    "widen": (FIELDS["int"], FIELDS["bigint"]),
    "narrow": (FIELDS["bigint"], FIELDS["int"]),
    "lengthen": (FIELDS["char10"], "f = CharField(max_length=20)"),
    "shorten": ("f = CharField(max_length=20)", FIELDS["char10"]),
    "to_text": (FIELDS["int"], FIELDS["char10"]),
    "to_number": (FIELDS["char10"], FIELDS["int"]),
    "to_foreign_key": (FIELDS["int"], FIELDS["fk"]),
    "from_foreign_key": (FIELDS["fk"], FIELDS["int"]),
    "allow_null": (FIELDS["int"], FIELDS["int_null"]),
    "forbid_null": (FIELDS["int_null"], FIELDS["int_default"]),
    "add_db_default": (FIELDS["int"], FIELDS["int_db_default"]),
    "add_unique": (FIELDS["int"], FIELDS["int_unique"]),
    "remove_unique": (FIELDS["int_unique"], FIELDS["int"]),
    "remove_index": (FIELDS["int_index"], FIELDS["int"]),
}


@dataclass(frozen=True)
class Reference:
    """Something that refers to a field, whose name ``FIELD`` stands for."""

    part: Part
    # An argument that the field has to have.
    needs: str = ""


def _define_review(arguments: str = "") -> str:
    return (
        "class Review(Model):\n"
        "    n = IntegerField()\n"
        f"    book = ForeignKey(BOOK, CASCADE{arguments})"
    )


REFERENCES = {
    "index": Reference(Part(index="Index(fields=['FIELD', 'n'], name='by_field')")),
    "partial_index": Reference(
        Part(index="Index(fields=['n'], condition=Q(FIELD__isnull=False), name='some')")
    ),
    "expression_index": Reference(
        Part(index="Index(Cast('FIELD', CharField(max_length=30)), name='by_text')")
    ),
    "unique_together": Reference(Part(option="unique_together = [('FIELD', 'n')]")),
    "unique": Reference(
        Part(constraint="UniqueConstraint(fields=['FIELD', 'n'], name='once')")
    ),
    "check": Reference(
        Part(constraint="CheckConstraint(condition=~Q(FIELD=19), name='not_19')")
    ),
    "to_field": Reference(
        Part(model=_define_review(", to_field='FIELD', null=True")),
        needs="unique=True",
    ),
    "foreign_key": Reference(Part(model=_define_review()), needs="primary_key=True"),
    "generated": Reference(
        Part(
            field="derived = GeneratedField("
            "expression=Cast('FIELD', CharField(max_length=30)), "
            "output_field=CharField(max_length=30, null=True), db_persist=True)"
        )
    ),
    "order": Reference(Part(option="order_with_respect_to = 'FIELD'")),
    "composite_key": Reference(Part(field="pk = CompositePrimaryKey('n', 'FIELD')")),
}


@dataclass(frozen=True)
class ModelChange:
    """Replaces the part in one slot of a design. An empty part stands for none."""

    slot: str
    old: Part
    new: Part


# The fields that the indexes and constraints below refer to.
PLAIN_BOOK = Part(field=f"f = IntegerField()\n    author = ForeignKey({TO_AUTHOR})")

NOTHING = Part()
NO_BOOK = Part(deletes_book=True)
UNMANAGED = Part(option="managed = False")
MANY = Part(field="readers = ManyToManyField(Author, related_name='+')")
MANY_THROUGH = Part(
    field="readers = ManyToManyField(Author, related_name='+', through='Loan')",
    model=(
        "class Loan(Model):\n"
        "    n = IntegerField()\n"
        "    book = ForeignKey(BOOK, CASCADE)\n"
        f"    author = ForeignKey({TO_AUTHOR})"
    ),
)
INDEX = Part(index="Index(fields=['f', 'n'], name='by_f')")
TOGETHER = Part(option="unique_together = [('f', 'n')]")
UNIQUE = Part(constraint="UniqueConstraint(fields=['f', 'n'], name='once')")
CHECK = Part(constraint="CheckConstraint(condition=Q(f__gt=0), name='positive')")

# Each of these parts is added, and is removed. Parts that exclude each other, or that
# replace each other below, have the same slot.
OPTIONAL_PARTS = {
    "review": ("review", Part(model=_define_review())),
    "db_table": ("table", Part(option="db_table = 'shop_volume'")),
    "table_comment": ("comment", Part(option="db_table_comment = 'note'")),
    "permission": ("permission", Part(option="permissions = [('lend', 'Can lend')]")),
    "unmanaged": ("managed", UNMANAGED),
    "order": ("order", Part(option="order_with_respect_to = 'author'")),
    "proxy": (
        "subclass",
        Part(model="class Ebook(BOOK):\n    class Meta:\n        proxy = True"),
    ),
    "child": ("subclass", Part(model="class Ebook(BOOK):\n    size = IntegerField()")),
    "parent": ("parent", Part(parent="class Item(Model):\n    size = IntegerField()")),
    "many": ("many", MANY),
    "many_through": ("many", MANY_THROUGH),
    "index": ("index", INDEX),
    "partial_index": (
        "index",
        Part(index="Index(fields=['f'], condition=Q(n__gt=0), name='by_f')"),
    ),
    "expression_index": ("index", Part(index="Index(Abs('f'), name='by_f')")),
    "covering_index": (
        "index",
        Part(index="Index(fields=['f'], include=['n'], name='by_f')"),
    ),
    "together": ("unique", TOGETHER),
    "unique": ("unique", UNIQUE),
    "partial_unique": (
        "unique",
        Part(
            constraint="UniqueConstraint("
            "fields=['f'], condition=Q(n__gt=0), name='once')"
        ),
    ),
    "expression_unique": (
        "unique",
        Part(constraint="UniqueConstraint(Abs('f'), name='once')"),
    ),
    "deferred_unique": (
        "unique",
        Part(
            constraint="UniqueConstraint("
            "fields=['f'], deferrable=Deferrable.DEFERRED, name='once')"
        ),
    ),
    "check": ("check", CHECK),
}

MODEL_CHANGES = {
    "create": ModelChange("existence", NO_BOOK, NOTHING),
    "delete": ModelChange("existence", NOTHING, NO_BOOK),
    "rename": ModelChange("name", NOTHING, Part(name="Novel")),
    "rename_back": ModelChange("name", Part(name="Novel"), NOTHING),
    "rename_only_model": ModelChange(
        "name", NOTHING, Part(name="Novel", option="db_table = 'shop_book'")
    ),
    "ordering": ModelChange("order", NOTHING, Part(option="ordering = ['f']")),
    "manager": ModelChange("manager", NOTHING, Part(field="objects = BookManager()")),
    "rename_many": ModelChange(
        "many", MANY, Part(field=MANY.field.replace("readers", "fans"))
    ),
    "rename_only_many": ModelChange(
        "many",
        MANY,
        Part(
            field="fans = ManyToManyField("
            "Author, related_name='+', db_table='shop_book_readers')"
        ),
    ),
    "many_to_through": ModelChange("many", MANY, MANY_THROUGH),
    "rename_index": ModelChange(
        "index", INDEX, Part(index=INDEX.index.replace("by_f", "by_f_and_n"))
    ),
    "together_to_unique": ModelChange("unique", TOGETHER, UNIQUE),
    "unique_message": ModelChange(
        "unique",
        UNIQUE,
        Part(
            constraint="UniqueConstraint("
            "fields=['f', 'n'], name='once', violation_error_message='Twice.')"
        ),
    ),
    "tighten_check": ModelChange(
        "check", CHECK, Part(constraint=CHECK.constraint.replace("gt=0", "gt=1"))
    ),
    **{
        f"add_{name}": ModelChange(slot, NOTHING, part)
        for name, (slot, part) in OPTIONAL_PARTS.items()
    },
    **{
        f"remove_{name}": ModelChange(slot, part, NOTHING)
        for name, (slot, part) in OPTIONAL_PARTS.items()
    },
}
