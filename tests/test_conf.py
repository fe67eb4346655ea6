"""Reading the settings, and reporting invalid values."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connection

import tests.settings
from syzygy import Stage, conf, third_party
from syzygy.database.backends.mysql.backend import MySQLBackend
from syzygy.database.backends.postgresql.backend import PostgreSQLBackend
from syzygy.database.backends.sqlite.backend import SQLiteBackend


@pytest.mark.parametrize(
    ("getter", "setting"),
    [
        (conf.get_override, "MIGRATION_STAGES_OVERRIDE"),
        (conf.get_fallback, "MIGRATION_STAGES_FALLBACK"),
    ],
)
def test_stage_of_a_migration_takes_precedence_over_that_of_its_app(
    getter: Callable[..., Any], setting: str, settings: Any
) -> None:
    assert getter("shop", "0001_initial") is None

    setattr(
        settings,
        setting,
        {
            "shop": "pre_deploy",
            "shop.0002_old": Stage.POST_DEPLOY,
            "press": Stage.POST_DEPLOY,
        },
    )
    assert getter("shop", "0001_initial") is Stage.PRE_DEPLOY
    assert getter("shop", "0002_old") is Stage.POST_DEPLOY
    assert getter("press", "0002_old") is Stage.POST_DEPLOY
    assert getter("other", "0002_old") is None


def test_third_party_apps_fall_back_to_pre_deploy_by_default(settings: Any) -> None:
    assert third_party.is_third_party("auth")
    assert not third_party.is_third_party("shop")
    assert not third_party.is_third_party("missing")
    assert conf.get_fallback("auth", "0001_initial") is Stage.PRE_DEPLOY

    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = "post_deploy"
    assert conf.get_fallback("auth", "0001_initial") is Stage.POST_DEPLOY
    assert conf.get_fallback("shop", "0001_initial") is None

    settings.MIGRATION_STAGES_FALLBACK = {"auth": Stage.PRE_DEPLOY}
    assert conf.get_fallback("auth", "0001_initial") is Stage.PRE_DEPLOY

    settings.MIGRATION_STAGES_FALLBACK = {}
    settings.MIGRATION_THIRD_PARTY_STAGES_FALLBACK = None
    assert conf.get_fallback("auth", "0001_initial") is None


@pytest.mark.parametrize(
    ("settings_file", "app", "is_third_party"),
    [
        ("src/project/settings.py", "src/shop", False),
        ("src/project/settings.py", "site-packages/shop", True),
        ("site-packages/project/settings.py", "site-packages/shop", False),
        ("site-packages/project/settings.py", "site-packages/payments/shop", True),
        ("site-packages/copied.py", "site-packages/uploaded/shop", False),
        ("site-packages/copied.py", "dist-packages/uploaded/shop", True),
    ],
)
def test_apps_of_an_installed_project_are_not_third_party(
    settings_file: str,
    app: str,
    is_third_party: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An app in site-packages is third-party unless it was installed along with the
    settings module. Two distributions are installed, and each lists its files in
    RECORD.
    """
    records = {
        "project": "project/settings.py,,\nshop/apps.py,,\n",
        "pay": "payments/apps.py,,\n",
    }
    for name, record in records.items():
        folder = tmp_path / f"site-packages/{name}-1.0.dist-info"
        folder.mkdir(parents=True)
        (folder / "RECORD").write_text(record)
    monkeypatch.setattr(tests.settings, "__file__", str(tmp_path / settings_file))
    monkeypatch.setattr(apps.get_app_config("shop"), "path", str(tmp_path / app))

    assert third_party.is_third_party("shop") is is_third_party


def test_lock_timeout_has_a_default_for_each_database(settings: Any) -> None:
    postgresql, mysql = PostgreSQLBackend(connection), MySQLBackend(connection)
    backends = [postgresql, mysql, SQLiteBackend(connection)]

    assert [backend.locks.get_lock_timeout() for backend in backends] == [0.2, 1, None]

    settings.MIGRATION_LOCK_TIMEOUT = 5
    assert [backend.locks.get_lock_timeout() for backend in backends] == [5, 5, None]

    settings.MIGRATION_LOCK_TIMEOUT = None
    assert postgresql.locks.get_lock_timeout() is None


@pytest.mark.parametrize(
    "setting", ["MIGRATION_QUORUM_BACKEND", "MIGRATE_QUORUM_BACKEND"]
)
def test_quorum_backend_is_built_from_a_path_or_a_dictionary(
    setting: str, settings: Any
) -> None:
    """OrderedDict stands in for a backend class, so the result equals the keyword
    arguments that it was built with.
    """
    assert conf.get_quorum_backend() is None

    setattr(settings, setting, "collections.OrderedDict")
    assert conf.get_quorum_backend() == {}

    setattr(
        settings, setting, {"backend": "collections.OrderedDict", "alias": "shared"}
    )
    assert conf.get_quorum_backend() == {"alias": "shared"}


@pytest.mark.parametrize(
    ("value", "complaint"),
    [
        ("missing.Backend", "No module named 'missing'"),
        ("Backend", "doesn't look like a module path"),
        ({"BACKEND": "collections.OrderedDict"}, 'must have a "backend" key'),
        ({"backend": "fractions.Fraction", "alias": "default"}, "'alias'"),
        (5, "5 doesn't look like a module path"),
    ],
)
def test_quorum_backend_that_cannot_be_built_is_an_error(
    value: Any, complaint: str, settings: Any
) -> None:
    settings.MIGRATION_QUORUM_BACKEND = value
    with pytest.raises(
        ImproperlyConfigured, match=f"^MIGRATION_QUORUM_BACKEND: .*{complaint}"
    ):
        conf.get_quorum_backend()


@pytest.mark.parametrize(
    ("setting", "value", "wrong"),
    [
        (
            "MIGRATION_STAGES_OVERRIDE",
            {"shop": Stage.PRE_DEPLOY, "press": "before"},
            "{'press': 'before'}",
        ),
        ("MIGRATION_STAGES_OVERRIDE", {"shop": None}, "{'shop': None}"),
        (
            "MIGRATION_STAGES_OVERRIDE",
            {"shop": ["pre_deploy"]},
            "{'shop': ['pre_deploy']}",
        ),
        (
            "MIGRATION_STAGES_OVERRIDE",
            {("shop", "0001_initial"): Stage.PRE_DEPLOY},
            "{('shop', '0001_initial')",
        ),
        ("MIGRATION_STAGES_FALLBACK", "pre_deploy", "'pre_deploy'"),
        ("MIGRATION_STAGES_FALLBACK", None, "None"),
        ("MIGRATION_THIRD_PARTY_STAGES_FALLBACK", "never", "'never'"),
        ("MIGRATION_STAGES_BASELINE", {"shop": 42}, "{'shop': 42}"),
        ("MIGRATION_STAGES_BASELINE", ["0001_initial"], "['0001_initial']"),
        ("MIGRATION_LOCK", "no", "'no'"),
        ("MIGRATION_LOCK_TIMEOUT", 0, "0"),
        ("MIGRATION_LOCK_TIMEOUT", "1s", "'1s'"),
        ("MIGRATION_LOCK_TIMEOUT", True, "True"),
        ("MIGRATION_ONLINE_DDL", 1, "1"),
        ("MIGRATION_REDUCED_STATES", "off", "'off'"),
        ("MIGRATION_LONG_LOCK_LIMIT", "50MB", "'50MB'"),
        ("MIGRATION_BACKFILL_PAUSE", 5, "5"),
        ("MIGRATION_BACKFILL_PAUSE", "missing.pause", "'missing.pause'"),
    ],
)
def test_malformed_setting_is_named_with_its_wrong_value(
    setting: str, value: Any, wrong: str, settings: Any
) -> None:
    setattr(settings, setting, value)
    (message,) = conf.find_malformed()

    assert message.startswith(f"{setting} can't be {wrong}")
    assert "\n" not in message
    with pytest.raises(ImproperlyConfigured, match=setting):
        conf.get(setting)
