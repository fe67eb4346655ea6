"""The fork server's children act like new processes, and threads can share it."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.processes import ForkServer, fork_server


def test_each_thread_waits_for_its_own_process(tmp_path: Path) -> None:
    script, output = tmp_path / "exit.py", tmp_path / "output"
    script.write_text("import os, sys; os._exit(int(sys.argv[1]))")

    def run(status: int) -> int:
        process = processes.start(
            str(status), script=str(script), environment={}, outputs=(output, output)
        )
        return process.end(seconds=60)

    # The server stops first, which wakes up any thread that's stuck waiting for it.
    with ThreadPoolExecutor(8) as pool, fork_server() as processes:
        statuses = list(pool.map(run, range(100), timeout=120))

    assert statuses == list(range(100))


@pytest.mark.parametrize(
    ("ending", "status", "expected"),
    [
        ("pass", 0, "first last"),
        ("sys.exit(3)", 3, "first last"),
        ("sys.exit('')", 1, "first last"),
        ("threading.Timer(0.1, print, ['late']).start()", 0, "first late last"),
    ],
    ids=["return", "status", "message", "thread"],
)
def test_process_exits_as_python_would(
    tmp_path: Path, processes: ForkServer, ending: str, status: int, expected: str
) -> None:
    script, output = tmp_path / "exit.py", tmp_path / "output"
    script.write_text(
        "import atexit, sys, threading\n"
        "sys.stdout = open(1, 'w', closefd=False)  # Buffer the output.\n"
        "atexit.register(print, 'last')\n"
        "print('first')\n"
        f"{ending}\n"
    )

    process = processes.start(
        script=str(script), environment={}, outputs=(output, output)
    )

    assert process.end(seconds=60) == status
    assert output.read_text().split() == expected.split()
