"""The fork server can be shared by threads, as the tests of a quorum require."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.processes import fork_server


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
