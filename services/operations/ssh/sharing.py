"""Keeps one ssh connection to each host while a command runs, and lets all of the command's ssh processes use it.

Firewalls limit connections: ``ufw limit ssh`` rejects the sixth in 30 seconds. Every command imports this module.

Invariants:

- A connection and its socket don't outlive this process, even if it is killed. ssh's own persistent connections can't
  ensure that, and they also discard the errors of a jump host.
- If a connection fails later, or the server rejects another session on it, ssh logs in separately.
"""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmbus.kit.runtime.clock import SystemClock

_REJECTED = "Connection refused"
_RATE_LIMIT_HINT = (
    "if a login has just worked, the likely cause is a rate limit such as `ufw limit ssh`: try again in 30 seconds"
)
TIMED_OUT = "the ssh login timed out"
RETRY_DELAY_S = 11.0
"""The time between attempts after a rejected connection. ufw counts those too, so faster ones would all fail."""
CONNECTIONS_MAX = 64
"""Each has three processes and two descriptors. Further hosts get a connection for each ssh process."""
_POLL_S = 0.005
_EXIT_TIMEOUT_S = 2.0
_DIRECTORY_LENGTH_MAX = 60
"""Leaves space in a socket's path, which has 104 bytes on macOS, for our names and ssh's temporary suffix."""
# Runs ssh until the input closes, and then removes the directory in $0. A background process ignores Ctrl+C, which is
# right after the login, because the command may still need the connection to clean up.
_SUPERVISE = """
exec 3<&0
"$@" 2>"$0/errors" & ssh=$!
{ read -r line <&3; kill $ssh; } & reader=$!
trap '[ -S "$0/s" ] || kill $ssh' INT
trap 'kill $ssh' HUP TERM
while kill -0 $ssh; do wait $ssh; done
kill $reader
rm -rf "$0"
"""


class _Connection:
    """An ssh process in master mode, which has no session of its own."""

    def __init__(self, arguments: Sequence[str], *, is_detached: bool) -> None:
        import tempfile  # noqa: PLC0415 - loaded only for remote hosts

        is_short = len(os.fsencode(tempfile.gettempdir())) <= _DIRECTORY_LENGTH_MAX
        directory = Path(tempfile.mkdtemp(prefix="swarmctl-", dir=None if is_short else "/tmp"))  # noqa: S108 - a new, private directory
        self._socket, self._errors = directory / "s", (directory / "errors").open("w+", errors="replace")
        self.path_option = ("-S", str(self._socket).replace("%", "%%"))
        self._started_at, self._was_ready = SystemClock().monotonic(), False
        master = ("ssh", "-N", "-oControlMaster=yes", "-oControlPersist=no", *self.path_option, *arguments)
        self._process = subprocess.Popen(
            ("sh", "-c", _SUPERVISE, directory, *master),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=is_detached,
        )
        self._failure = ""

    @property
    def is_outdated(self) -> bool:
        """Whether a new login should replace this one."""
        if self._was_ready:
            return not self._socket.exists()
        if _REJECTED in self._failure:
            return SystemClock().monotonic() >= self._started_at + RETRY_DELAY_S
        return bool(self._failure) or self._process.poll() is not None

    def wait_for_login(self, timeout_s: float | None) -> str:
        """Return the reason that the login failed, or an empty string."""
        while not (self._failure or self._socket.exists()):
            if timeout_s is not None and SystemClock().monotonic() > self._started_at + timeout_s:
                return self.close(TIMED_OUT)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_POLL_S)
                return self.close()
        self._was_ready = not self._failure
        return self._failure

    def close(self, reason: str = "") -> str:
        """Stop ssh, and return the reason for its exit. Idempotent."""
        assert self._process.stdin is not None, "stdin is a pipe"
        with _LOCK:
            if not self._failure:
                self._process.stdin.close()
                with suppress(subprocess.TimeoutExpired):
                    self._process.wait(_EXIT_TIMEOUT_S)
                with self._errors:
                    self._failure = reason or self._errors.read().strip() or "ssh exited before the login"
        return self._failure


_LOCK = threading.RLock()
_SCOPES: list[dict[Hashable, _Connection]] = []
"""Not a context variable, because the threads of a command don't inherit its context."""


@contextmanager
def share_connections() -> Iterator[None]:
    """Share connections until the block exits. Outside such a block, each ssh process has its own."""
    connections: dict[Hashable, _Connection] = {}
    _SCOPES.append(connections)
    try:
        yield
    finally:
        with _LOCK:
            _SCOPES[:] = [each for each in _SCOPES if each is not connections]
            for connection in connections.values():
                connection.close()


def connect(key: Hashable, arguments: Sequence[str], timeout_s: float | None, *, is_detached: bool) -> str:
    """Log in with ssh's ``arguments`` unless ``key`` has a connection. Return ssh's errors, or an empty string."""
    with _LOCK:
        if not _SCOPES or (key not in _SCOPES[-1] and len(_SCOPES[-1]) >= CONNECTIONS_MAX):
            return ""
        connection = _SCOPES[-1].get(key)
        if connection is None or connection.is_outdated:
            if connection is not None:
                connection.close()
            connection = _SCOPES[-1][key] = _Connection(arguments, is_detached=is_detached)
    return connection.wait_for_login(timeout_s)


def get_options(key: Hashable) -> tuple[str, ...]:
    """Return the options that make ssh use the connection of ``key``, if there is one."""
    with _LOCK:
        connection = _SCOPES[-1].get(key) if _SCOPES else None
    return () if connection is None else ("-oControlMaster=no", *connection.path_option)


def suggest_rate_limit(errors: str) -> list[str]:
    """Return a hint if ssh's errors may come from a rate limit. A stopped server causes the same ones."""
    return [_RATE_LIMIT_HINT] if _REJECTED in errors else []
