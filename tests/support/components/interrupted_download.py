"""Downloads an application's files in a child process that is killed at its first, second, third … file system change.

    python -m tests.support.components.interrupted_download IMAGE DIRECTORY

After each kill, another process downloads the application, which must be complete. Prints the number of kills.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from pathlib import Path

from swarmbus.agent.drivers.process.app_cache import AppCache

CHANGES = frozenset({"os.mkdir", "os.rename", "os.link", "os.chmod", "os.utime", "os.remove", "os.rmdir"})


def main(image: str, directory: Path) -> None:
    """Try each step in turn until a child finishes."""
    expected_files: list[str] = []
    step = 0
    while is_killed_at(step, image, directory):
        programs = AppCache(directory, tuple)
        tree = programs.cached_directory_path(programs.get(image, lambda _: None).app)
        found = sorted(str(each.relative_to(tree)) for each in tree.rglob("*"))
        expected_files = expected_files or found
        assert found == expected_files, f"killed at change {step}"
        assert not list(directory.glob("*/.half-*")), f"killed at change {step}"
        shutil.rmtree(directory)
        step += 1
    sys.stdout.write(str(step))


def is_killed_at(step: int, image: str, directory: Path) -> bool:
    """Download in a child that is killed after ``step`` changes. Returns False if the child finished first."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            get(step, image, directory)
            code = 0
        finally:
            os._exit(code)
    _, status = os.waitpid(child, 0)
    assert status in {0, signal.SIGKILL}, "the process failed on files that an earlier process left"
    return status != 0


def get(step: int, image: str, directory: Path) -> None:
    remaining = step

    def audit_hook(event: str, arguments: tuple[object, ...]) -> None:
        nonlocal remaining
        writes = event == "open" and isinstance(arguments[2], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if event in CHANGES or writes:
            if remaining == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            remaining -= 1

    sys.addaudithook(audit_hook)
    AppCache(directory, tuple).get(image, lambda _: None)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
