"""Tests that each fallback in ``kit/portable.py`` behaves like the function that some Python builds lack."""

from __future__ import annotations

import os
import resource
import runpy
import signal
import sys
from pathlib import Path

import pytest

from swarmbus.kit import portable

OPTIONAL = (
    "os.memfd_create", "os.pidfd_open", "os.fdatasync", "signal.pidfd_send_signal", "resource.prlimit",
    "fcntl.F_SETPIPE_SZ", "os.O_PATH", "os.SEEK_DATA", "socket.SO_REUSEPORT", "socket.TCP_NOTSENT_LOWAT",
    "socket.TCP_USER_TIMEOUT",
)  # fmt: skip  # several items per line


@pytest.fixture(autouse=True, params=["this build", "old headers"])
def build(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    def reject_setsid(*_: object, **__: object) -> int:
        raise RuntimeError("posix_spawn: setsid unavailable on this platform")

    if request.param == "old headers":
        for name in OPTIONAL:
            monkeypatch.delattr(name, raising=False)
        monkeypatch.setattr(os, "posix_spawn", reject_setsid)


def test_default_constants_match_those_of_this_build() -> None:
    constants = {name: value for name, value in vars(portable).items() if name.isupper() and name[0] != "_"}
    assert constants.items() <= runpy.run_path(portable.__file__).items()


def test_memory_file_is_inherited_only_on_request() -> None:
    for flags, is_inherited in ((portable.MFD_CLOEXEC, False), (0, True)):
        with open(portable.memfd_create("test", flags), "w+b", buffering=0) as file:
            file.write(b"data")
            portable.fdatasync(file.fileno())
            assert (os.pread(file.fileno(), 9, 0), os.get_inheritable(file.fileno())) == (b"data", is_inherited)


def test_spawned_process_has_own_session_files_environment_and_default_signals(tmp_path: Path) -> None:
    output = tmp_path / "é"
    actions = ((os.POSIX_SPAWN_OPEN, 1, str(output), os.O_WRONLY | os.O_CREAT, 0o600), (os.POSIX_SPAWN_DUP2, 1, 2))
    argv = ("sh", "-c", 'echo "$0 $NAME" >&2; kill -PIPE $$', "first")
    assert signal.getsignal(signal.SIGPIPE) == signal.SIG_IGN
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
    try:
        pid = portable.spawn_in_new_session(
            "/bin/sh", argv, {"NAME": "a=b"}, file_actions=actions, setsigdef=[signal.SIGPIPE]
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    session = os.getsid(pid)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGPIPE
    assert (session, output.read_text()) == (pid, "first a=b\n")
    with pytest.raises(FileNotFoundError):
        portable.spawn_in_new_session(str(tmp_path / "missing"), ["missing"], {}, file_actions=())


def test_process_is_limited_and_signaled_until_it_exits() -> None:
    pid = portable.spawn_in_new_session(
        sys.executable, [sys.executable, "-c", "import signal; signal.pause()"], {}, file_actions=()
    )
    with open(portable.pidfd_open(pid), "rb", buffering=0) as pidfd:
        try:
            assert not os.get_inheritable(pidfd.fileno())
            portable.prlimit(pid, resource.RLIMIT_NOFILE, (100, 200))
            assert "Max open files 100 200" in " ".join(Path(f"/proc/{pid}/limits").read_text().split())
        finally:
            portable.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            portable.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
