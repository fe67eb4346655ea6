"""Run the scripts in ``docs/pipelines.rst`` against the example shop."""

import os
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from textwrap import dedent

import pytest

from tests.settings import VENDOR
from tests.support import ROOT
from tests.support.example_shop import Shop, find_blocks, succeed
from tests.support.plugin import require_program
from tests.support.processes import ForkServer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(VENDOR != "sqlite", reason="The shop uses SQLite."),
]

EXAMPLES = ROOT / "docs" / "examples"
PAGE = (ROOT / "docs" / "pipelines.rst").read_text()
SCRIPTS = {name: text for _, name, text in find_blocks(PAGE)}


def run_documented_script(shop: Shop, name: str, **variables: str) -> int:
    """Run one of the page's scripts in the new release's checkout."""
    require_program("jq")
    python = shlex.quote(sys.executable)
    stand_in = shlex.quote(str(ROOT / "tests" / "support" / "platforms.py"))
    functions = "".join(
        f'{program}() {{ {python} -P {stand_in} {program} "$@"; }}\n'
        for program in ("docker", "kubectl", "heroku", "sleep")
    )
    # Measuring coverage would slow down each of the script's many short processes.
    environment = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith(("COVERAGE_", "DJANGO"))
    }
    environment["PATH"] = os.pathsep.join(
        [str(Path(sys.executable).parent), os.environ["PATH"]]
    )
    return subprocess.call(
        [require_program("sh"), "-c", functions + SCRIPTS[name]],
        cwd=shop.folder,
        env=environment | variables,
    )


def prepare_release_replacing_phone_with_email(
    folder: Path, processes: ForkServer, *, labels: bool
) -> Shop:
    """Make the old release live, and return the checkout of an undeployed new one.

    The new release replaces the customer's phone with an email. The file "live" names
    the release that's serving requests.
    """
    shop = Shop(EXAMPLES / "shop", folder, processes)
    shop.folder = shop.folder.rename(folder / "new")
    shutil.copytree(EXAMPLES / "kubernetes", shop.folder, dirs_exist_ok=True)
    database = str(folder / "db.sqlite3")
    shop.write("config/settings.py", f'DATABASES["default"]["NAME"] = {database!r}')
    if labels:
        shop.write("config/settings.py", 'MIGRATION_RELEASE = "example.com/shop:1.0"')
    succeed(shop, "migrate")
    shutil.copytree(shop.folder, folder / "old")
    (folder / "live").write_text("old")
    new_model = dedent("""
        class Customer(models.Model):
            name = models.CharField(max_length=100)
            email = models.EmailField(default="")
    """)
    shop.write("shop/models.py", new_model)
    if labels:
        shop.write("config/settings.py", 'MIGRATION_RELEASE = "example.com/shop:2.0"')
    succeed(shop, "makemigrations --noinput")
    return shop


def deploy_release_replacing_phone_with_email(
    folder: Path, processes: ForkServer, platform: str, *, labels: bool
) -> Shop:
    """Save the live release's name, deploy a new release, and return its checkout."""
    shop = prepare_release_replacing_phone_with_email(folder, processes, labels=labels)
    assert run_documented_script(shop, f"save-{platform}.sh") == 0
    succeed(shop, "migrate --pre-deploy")
    (folder / "live").write_text("new")
    succeed(shop, "migrate")
    assert get_customer_columns(folder) == {"id", "name", "email"}
    return shop


def get_customer_columns(folder: Path) -> set[str]:
    with closing(sqlite3.connect(folder / "db.sqlite3")) as database:
        return {row[1] for row in database.execute("PRAGMA table_info(shop_customer)")}


@pytest.mark.parametrize("labels", [True, False], ids=["label", "fingerprint"])
@pytest.mark.parametrize("platform", ["kubernetes", "heroku"])
def test_script_rolls_back_to_the_saved_release(
    tmp_path: Path, processes: ForkServer, platform: str, labels: bool
) -> None:
    """The platform is simulated, and the file "live" names the release it's running.

    The new release, which replaces the customer's phone with an email, is fully
    deployed. The manual's script has to switch back and restore the old columns.
    """
    shop = deploy_release_replacing_phone_with_email(
        tmp_path, processes, platform, labels=labels
    )

    assert run_documented_script(shop, f"roll-back-{platform}.sh") == 0

    assert (tmp_path / "live").read_text() == "old"
    assert get_customer_columns(tmp_path) == {"id", "name", "phone"}


def test_heroku_script_drops_nothing_while_the_new_release_is_live(
    tmp_path: Path, processes: ForkServer
) -> None:
    """Heroku fails to switch back to the old release, so the script has to stop."""
    shop = deploy_release_replacing_phone_with_email(
        tmp_path, processes, "heroku", labels=True
    )

    assert (
        run_documented_script(shop, "roll-back-heroku.sh", RELEASE_PHASE_FAILS="1") == 1
    )

    assert get_customer_columns(tmp_path) == {"id", "name", "phone", "email"}


def test_compose_script_deploys_the_new_release(
    tmp_path: Path, processes: ForkServer
) -> None:
    """Docker is simulated, and the file "live" names the release it's running."""
    shop = prepare_release_replacing_phone_with_email(tmp_path, processes, labels=False)

    assert run_documented_script(shop, "deploy-compose.sh") == 0

    assert (tmp_path / "live").read_text() == "new"
    assert get_customer_columns(tmp_path) == {"id", "name", "email"}


@pytest.mark.parametrize(
    ("step", "columns"),
    [("pull", {"id", "name", "phone"}), ("up", {"id", "name", "phone", "email"})],
)
def test_compose_script_stops_when_docker_fails(
    tmp_path: Path, processes: ForkServer, step: str, columns: set[str]
) -> None:
    """The script runs ``pull`` before the pre-deploy stage, and ``up`` after it."""
    shop = prepare_release_replacing_phone_with_email(tmp_path, processes, labels=False)

    assert run_documented_script(shop, "deploy-compose.sh", FAILING=step) == 1

    assert (tmp_path / "live").read_text() == "old"
    assert get_customer_columns(tmp_path) == columns


def test_compose_script_stops_when_the_pre_deploy_stage_fails(
    tmp_path: Path, processes: ForkServer, capfd: pytest.CaptureFixture[str]
) -> None:
    shop = prepare_release_replacing_phone_with_email(tmp_path, processes, labels=False)
    shop.write(
        "shop/migrations/0004_unsafe_rename.py",
        "from django.db import migrations\n"
        "class Migration(migrations.Migration):\n"
        "    dependencies = [('shop', '0003_remove_customer_phone')]\n"
        "    operations = [migrations.RenameField('Product', 'name', 'title')]\n",
    )

    assert run_documented_script(shop, "deploy-compose.sh") == 1

    assert "error[rename-field]" in capfd.readouterr().err
    assert (tmp_path / "live").read_text() == "old"
    assert get_customer_columns(tmp_path) == {"id", "name", "phone"}
