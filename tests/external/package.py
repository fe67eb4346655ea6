"""Build the package and try it out as a new user would.

This runs the documentation's first deployment in a new environment that only has the
wheel and its dependencies. The test itself comes from the source distribution, which
checks that it's complete too.
"""

import os
import subprocess
import sys
import tarfile
import venv
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]


def main() -> None:
    with TemporaryDirectory() as name:
        folder = Path(name)
        run_module("build", "--installer", "uv", "--outdir", folder, ROOT)
        [wheel], [source] = folder.glob("*.whl"), folder.glob("*.tar.gz")
        run_module("twine", "check", "--strict", wheel, source)
        venv.create(folder / "venv")
        python = folder / "venv" / "bin" / "python"
        run_module("uv", "pip", "install", "--quiet", "--python", python, wheel)
        check_older_python_is_refused(wheel)
        with tarfile.open(source) as archive:
            archive.extractall(folder, filter="data")
        os.chdir(folder / source.name.removesuffix(".tar.gz"))
        os.environ["SYZYGY_TEST_PYTHON"] = str(python)
        run_module("pytest", "-k", "first-deployment")


def check_older_python_is_refused(wheel: Path) -> None:
    """Check that nobody can skip the changelog's step of upgrading Python."""
    install = ["uv", "pip", "install", "--dry-run", "--python", sys.executable]
    command = [sys.executable, "-m", *install, "--python-version", "3.14", wheel]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode, done.stderr
    assert "Python>=3.15" in done.stderr, done.stderr


def run_module(*command: str | Path) -> None:
    subprocess.run([sys.executable, "-m", *command], check=True)


if __name__ == "__main__":
    main()
