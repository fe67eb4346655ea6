import subprocess
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.example_shop import Shop, succeed
from tests.support.plugin import require_program
from tests.support.processes import ForkServer
from tests.support.shop_releases import Releases


@pytest.fixture(scope="session")
def deployed_shop(
    tmp_path_factory: pytest.TempPathFactory, processes: ForkServer
) -> Path:
    """Return the folder of a migrated shop with some orders and a Git repository."""
    require_program("git")
    shop = Shop(
        ROOT / "docs" / "examples" / "shop", tmp_path_factory.mktemp("docs"), processes
    )
    for command in ("migrate", "loaddata orders"):
        output, code = shop.run(f"python manage.py {command}")
        assert code == 0, output
    (shop.folder / ".gitignore").write_text("db.sqlite3\n__pycache__/\n")
    for git in (
        "init",
        "add .",
        "-c user.name=x -c user.email=x commit -m 1",
        "update-ref refs/remotes/origin/main HEAD",
    ):
        subprocess.run(
            ["git", *git.split()], cwd=shop.folder, check=True, capture_output=True
        )
    return shop.folder


@pytest.fixture
def releases(tmp_path: Path, processes: ForkServer) -> Releases:
    """Two identical releases of the deployed shop, with its sample rows loaded."""
    old = Shop(ROOT / "docs" / "examples" / "shop", tmp_path / "old", processes)
    name = str(tmp_path / "shop.db")
    old.write("config/settings.py", f"DATABASES['default']['NAME'] = {name!r}")
    succeed(old, "migrate")
    succeed(old, "loaddata orders")
    return Releases(old, Shop(old.folder, tmp_path / "new", processes))
