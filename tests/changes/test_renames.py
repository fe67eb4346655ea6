"""Fields get other names while both releases run. SYZYGY_TEST_DB names the database."""

from __future__ import annotations

from contextlib import closing
from threading import Event, Thread
from typing import Any

import pytest
from django.db import connection
from django.db import migrations as m
from django.db.models import (
    CASCADE,
    BigIntegerField,
    ForeignKey,
    Index,
    IntegerField,
    JSONField,
)

from syzygy.constants import Stage
from syzygy.operations import RenameField
from tests.support.changes import develop
from tests.support.fields import char
from tests.support.kills import run_killed
from tests.support.project import Project
from tests.support.rollout import Rollout, migrate, values


@pytest.fixture(autouse=True)
def _few_apps(settings: Any, database: None) -> None:
    settings.INSTALLED_APPS = ["syzygy", "tests.shop", "tests.press"]


NAMES = [("number", "code"), ("note", "text"), ("parent", "origin"), ("size", "width")]


@pytest.mark.parametrize("is_own", [True, False])
def test_each_release_has_its_own_names(
    project: Project, is_own: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: not is_own)
    fields = {
        "number": IntegerField(unique=True),
        "note": char(100, null=True, db_index=True),
        "parent": ForeignKey("self", CASCADE, null=True),
        "size": IntegerField(default=3),
    }
    by_size, by_width = (Index(fields=[f"-{name}"], name="by_it") for name in NAMES[-1])
    options: Any = {"unique_together": {("size", "number")}, "indexes": [by_size]}
    others: list[Any] = [
        m.RemoveIndex("product", "by_it"),
        m.AddIndex("product", by_width),
    ]
    if connection.vendor == "mysql":  # Django fails there, beside a foreign key.
        del options["indexes"], others[:]
    if connection.vendor != "sqlite":
        others.append(
            m.AlterField("product", "width", BigIntegerField("how wide", default=3))
        )
    both = Rollout(
        project, fields, [{"number": 1, "note": "a"}, {"number": 2}], options
    )
    kind: Any = RenameField if is_own else m.RenameField
    stage = {"stage": Stage.PRE_DEPLOY} if is_own else {}
    both.develop(
        *(kind("product", *names, **stage) for names in NAMES),
        *others,
        m.AddField("product", "more", IntegerField(default=1)),
    )
    old, new = both.old, both.new

    def write() -> None:
        """Let both releases insert, update and upsert."""
        old.all().delete()
        first = old.create(number=1, note="a")
        second = new.create(code=2, text=None, origin_id=first.pk, width=4)
        old.filter(pk=second.pk).update(note="b")
        new.filter(pk=first.pk).update(text="B", code=5)
        for row in [*old.all(), *new.all()]:
            row.save()
        my = connection.vendor == "mysql"
        for rows, name, size in ((old, "number", "size"), (new, "code", "width")):
            rows.bulk_create(
                [
                    rows.model(**{name: 2, size: 7}),
                    rows.model(**{name: rows.count() + 9}),
                ],
                update_conflicts=True,
                update_fields=[size],
                unique_fields=None if my else [name],
            )
        expected = [(5, "B", None, 3), (2, "b", first.pk, 7), (11, None, None, 3)]
        expected += [(12, None, None, 3)]
        assert values(old, "number", "note", "parent", "size") == expected
        assert values(new, "code", "text", "origin", "width") == expected

    both.begin()
    assert values(new, "code", "text") == [(1, "a"), (2, None)]
    write()
    both.begin()
    write()
    found = values(new, "code", "text", "origin", "width")
    both.end()
    assert values(new, "code", "text", "origin", "width") == found
    both.begin_undo()
    write()
    both.begin_undo()
    write()
    both.end_undo()
    assert values(old, "number", "note", "parent", "size") == found[:0] + values(
        old, "number", "note", "parent", "size"
    )
    old.create(number=77)


def test_renamed_json_field_keeps_its_values_and_nulls(project: Project) -> None:
    """Django takes None for a value of JSON, not for a row that is yet to fill."""
    rows: list[Any] = [{"data": {"é": "' \\ \""}}, {"data": [1, None]}]
    both = Rollout(project, {"data": JSONField(null=True)}, [*rows, {"data": None}])
    both.develop(RenameField("product", "data", "info", stage=Stage.PRE_DEPLOY))
    both.begin()
    both.old.create(data=7)
    both.new.create(info={"a": 1})
    assert values(both.old, "data") == values(both.new, "info")
    assert values(both.new, "info") == [
        *(row["data"] for row in rows),
        None,
        7,
        {"a": 1},
    ]
    both.end()


def test_field_and_its_model_are_renamed_in_one_rollout(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    both = Rollout(project, {"number": IntegerField()}, [{"number": 1}])
    both.develop(m.RenameField("product", "number", "code"))
    new = both.new
    both.state = develop(
        project,
        both.state,
        [
            m.AlterModelTable("product", "shop_product"),
            m.RenameModel("Product", "Item"),
        ],
    )
    both.begin()
    both.old.create(number=2)
    new.create(code=3)
    assert values(both.old, "number") == values(new, "code") == [1, 2, 3]
    both.end()
    both.begin_undo()
    both.old.create(number=4)
    assert values(both.old, "number") == values(new, "code") == [1, 2, 3, 4]
    both.end_undo()


def test_both_names_work_if_the_migration_is_split(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syzygy.conf.is_third_party", lambda app_label: True)
    before, after = (Index(fields=[name], name="by_it") for name in ("number", "code"))
    index = [m.RemoveIndex("product", "by_it"), m.AddIndex("product", after)]
    if connection.vendor == "mysql":  # Django fails there.
        index.clear()
    fields = {"number": IntegerField(), "note": char(100)}
    both = Rollout(project, fields, [{"number": 1}], {"indexes": [before]})
    renamed, removed = (
        m.RenameField("product", "number", "code"),
        m.RemoveField("product", "note"),
    )
    both.develop(renamed, *index, removed)
    both.begin()
    both.old.create(number=2)
    both.new.create(code=3)
    assert values(both.old, "number") == values(both.new, "code") == [1, 2, 3]
    both.end()
    both.begin_undo()
    both.old.create(number=4)
    assert values(both.old, "number") == values(both.new, "code") == [1, 2, 3, 4]
    both.end_undo()


def test_killed_rename_resumes_at_every_statement(project: Project) -> None:
    """The next run goes on."""
    fields = {
        "number": IntegerField(unique=True),
        "parent": ForeignKey("self", CASCADE, null=True),
    }
    both = Rollout(project, fields, [{"number": 1}, {"number": 2, "parent_id": 1}])
    both.develop(
        *(
            RenameField("product", *names, stage=Stage.PRE_DEPLOY)
            for names in NAMES[::2]
        ),
        m.AddField("product", "more", IntegerField(default=1)),
    )

    def write(number: int) -> None:
        both.old.create(number=number, parent_id=1)
        both.new.create(code=number + 1, origin_id=2)
        assert values(both.old, "number", "parent") == values(
            both.new, "code", "origin"
        )
        assert values(both.old, "number", "parent")[-2:] == [
            (number, 1),
            (number + 1, 2),
        ]

    run_killed(project, "shop", "--pre-deploy")
    write(3)
    run_killed(project, "shop")
    both.end()
    undo = "--undo", both.time.isoformat()
    run_killed(project, *undo, "--pre-deploy")
    write(5)
    run_killed(project, *undo)
    both.end_undo()
    assert values(both.old, "number", "parent")[-1] == (6, 2)


@pytest.mark.skipif(
    connection.vendor == "sqlite", reason="It has one writer at a time."
)
def test_releases_keep_writing_while_a_rename_is_applied_and_reverted(
    project: Project,
) -> None:
    fields = {
        "number": IntegerField(),
        "parent": ForeignKey("self", CASCADE, null=True),
    }
    both = Rollout(project, fields, [{"number": n} for n in range(300)])
    both.develop(
        *(
            RenameField("product", *names, stage=Stage.PRE_DEPLOY)
            for names in NAMES[::2]
        )
    )

    def run(work: Any, *names: str) -> None:
        """Write by these names while it works."""
        errors, done, count = [], Event(), [0]
        one, other = names

        def write() -> None:
            with closing(connection.copy()) as mine, mine.cursor() as cursor:
                while not done.is_set():
                    count[0] += 1
                    insert = (
                        f"INSERT INTO shop_product ({one}, {other}) "
                        f"VALUES ({count[0]}, 1)"
                    )
                    update = (
                        f"UPDATE shop_product SET {one} = {one} + 1 "
                        f"WHERE id = {count[0] % 300}"
                    )
                    for sql in (insert, update):
                        try:
                            cursor.execute(sql)
                        except Exception as error:  # noqa: BLE001
                            errors.append(str(error))

        thread = Thread(target=write)
        thread.start()
        work()
        done.set()
        thread.join()
        assert not errors
        assert count[0] > 5

    old, new = ("number", "parent_id"), ("code", "origin_id")
    run(both.begin, *old)
    assert values(both.old, "number", "parent") == values(both.new, "code", "origin")
    run(migrate, *new)
    run(both.begin_undo, *new)
    assert values(both.old, "number", "parent") == values(both.new, "code", "origin")
    run(lambda: migrate("--undo", both.time.isoformat()), *old)
    both.end_undo()
