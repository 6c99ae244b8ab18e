"""Runs a test tier and cleans up afterward, also when interrupted: ``python -m tests.run [TIER] [PYTEST_ARGUMENT...]``.

A run has its own temporary directory, and adopts the processes that tests orphan, so it can remove both. As root it also
has its own PID and mount namespaces, so the kernel removes its mounts and network namespaces.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from swarmbus.agent.taskd.processes import become_subreaper, find_descendant_pids
from tests.changes import select_and_print
from tests.costs import used_cpu_s
from tests.scheduling import file_of, parse_shard
from tests.support.seeds import FRESH_SEEDS, SEED, saved_seeds
from tests.tiers import CHANGED, EXPLORE, NAMED, PATHS, RUNS

ROOT = Path(__file__).parents[1]
NAMESPACES = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
PRIVATE_DIRECTORIES = ("/run/netns", "/run/swarmbus", "/run/wireguard", "/etc/netns", "/dev/shm")
INIT = "--init"
SCRATCH_BYTES = 40 << 30
INTERRUPT_GRACE_S = 10


def main(arguments: list[str]) -> int:
    if arguments[:1] == [INIT]:
        return _init(arguments[1:])
    if not arguments:
        sys.exit(f"usage: python -m tests.run [{'|'.join(RUNS)}] [PYTEST_ARGUMENT...]")
    tier, *options = arguments if arguments[0] in RUNS else (NAMED, *arguments)
    try:
        number, count = parse_shard(os.environ.pop("TEST_SHARD", "") or "1/1")
    except ValueError as error:
        sys.exit(str(error))
    become_subreaper()
    _handle_signals()
    by_file = tier not in PATHS
    workers = os.environ.get("TEST_WORKERS") or str(_count_workers(tier, len(os.sched_getaffinity(0))))
    distribution = ("--dist", "loadfile", "--no-loadscope-reorder") if by_file else ("--dist", "worksteal")
    named = any(option.startswith("tests/") for option in options)
    paths = [] if named else [f"tests/{path}" for path in PATHS.get(tier, ())]
    slow = []
    if tier == CHANGED and not named:
        causes = select_and_print(os.environ.get("TEST_BASE", "")).selected
        paths, slow = list(causes), [f"--with-slow={file}" for file, cause in causes.items() if file == cause]
    seed = random.SystemRandom().choice(FRESH_SEEDS) if tier == EXPLORE and "TEST_SEED" not in os.environ else SEED
    _print_line(f"running {tier} with TEST_SEED={seed}")
    started_at = time.monotonic()
    selection = ("--tier", tier, "--shard", f"{number}/{count}", *slow)
    # Remove these variables, so that they don't apply to a run that a test starts.
    if os.environ.pop("TEST_NO_SKIPS", "") or (tier == "quick" and os.environ.get("CI")):
        selection += ("--no-skips",)
    if journal := os.environ.pop("TEST_JOURNAL", ""):
        selection += (f"--journal={journal}",)
    code = _pytest(seed, *selection, "-n", workers, *distribution, "--durations", "10", *options, *paths)
    os.environ.pop("TEST_COSTS", None)
    for saved_tier, saved_seed, test in () if options or number > 1 else saved_seeds():
        if saved_tier == tier or file_of(test) in paths:
            code = _pytest(saved_seed, test) or code
    _print_line(f"{tier} took {time.monotonic() - started_at:.0f} s and {used_cpu_s():.0f} CPU seconds (seed {seed})")
    return code


def _count_workers(tier: str, cores: int) -> int:
    if tier == "servers":
        return max(1, cores // 2)
    if tier == "rest":
        # These clusters serve traffic while their test waits. With more of them, that traffic takes most of the CPU time.
        return cores + 1
    # Other tests of real processes spend most of their time waiting.
    return cores if tier in PATHS else 2 * cores + 1


def _print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _pytest(seed: int, *arguments: str) -> int:
    directory = Path(tempfile.mkdtemp(prefix="sb"))  # short, because socket paths are limited to 107 bytes
    directory.chmod(0o1777)  # some tests run programs as other users
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={directory}/pytest-0", *arguments]
    if _can_create_namespaces():
        command = [*NAMESPACES, sys.executable, "-m", "tests.run", INIT, *command]
    environment = {
        **os.environ,
        "PATH": f"{sys.prefix}/programs/bin{os.pathsep}{os.environ['PATH']}",
        "TMPDIR": str(directory),
        "TEST_SEED": str(seed),
        "PYTHONHASHSEED": str(seed),
    }
    try:
        return _run_and_reap(command, environment)
    finally:
        _kill_descendants()
        _remove(directory)


def _can_create_namespaces() -> bool:
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        return False
    return subprocess.run([*NAMESPACES, "true"], capture_output=True, check=False).returncode == 0


def _init(command: Sequence[str]) -> int:
    """Act as PID 1 of the run's namespace. When this process exits, the kernel kills all others in it."""
    signal.signal(signal.SIGINT, lambda *_: None)
    for directory in PRIVATE_DIRECTORIES:
        os.makedirs(directory, exist_ok=True)
        mode = "1777" if directory == "/dev/shm" else "755"
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"mode={mode}", "tmpfs", directory], check=True)
    _mount_scratch_disk(Path(os.environ["TMPDIR"]))
    return _run_and_reap(command, os.environ)


def _mount_scratch_disk(directory: Path) -> None:
    """Give the run its own ext4 file system, if this host has loop devices.

    On the host's disk, every flush of one test waits while another test writes or deletes a database's runtime.
    """
    image = directory / "disk"
    script = 'truncate -s "$2" "$0" && mke2fs -q -t ext4 -O ^has_journal -E nodiscard "$0" && '
    script += 'mount -o loop,nobarrier,noinit_itable "$0" "$1"'
    if shutil.disk_usage(directory).free > SCRATCH_BYTES:
        subprocess.run(["sh", "-c", script, image, directory, str(SCRATCH_BYTES)], capture_output=True, check=False)
    directory.chmod(0o1777)


def _run_and_reap(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command and return its exit code, reaping adopted processes in the meantime."""
    os.chdir(ROOT)
    child = os.posix_spawnp(command[0], command, environment, setsigdef=(signal.SIGPIPE, signal.SIGXFSZ))
    while True:
        pid, status = os.wait()
        if pid == child:
            return abs(os.waitstatus_to_exitcode(status))


def _handle_signals() -> None:
    """After Ctrl-C, give pytest time to print its summary. Other signals stop the run immediately."""
    signal.signal(signal.SIGINT, lambda *_: signal.alarm(INTERRUPT_GRACE_S))
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, lambda *_: sys.exit(130))


def _kill_descendants() -> None:
    signal.alarm(0)
    with suppress(ChildProcessError):  # no child is left
        while True:
            for pid in find_descendant_pids(os.getpid()):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            os.wait()


def _remove(directory: Path) -> None:
    """Use coreutils, because tests create unreadable directories and paths that exceed PATH_MAX."""
    subprocess.run(["chmod", "-R", "u+rwx", directory], capture_output=True, check=False)
    subprocess.run(["rm", "-rf", "--one-file-system", directory], check=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
