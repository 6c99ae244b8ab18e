"""Stores files on an SFTP server. All sessions use the one SSH connection of the state store."""

from __future__ import annotations

import errno
import posixpath
import select
import socket
import stat
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from secrets import token_hex
from tempfile import TemporaryFile
from typing import Final

from paramiko import SFTPClient, SFTPError, SSHException

from swarmbus.kit.runtime.clock import SystemClock

_SESSIONS_MAX: Final = 6
"""By default, OpenSSH allows ten on a connection, and the leader's requests need some."""
_CHUNK_BYTES: Final = 32 << 10
_TIMEOUT_S: Final = 120.0
_LOGIN_PAUSE_S: Final = 10.0
"""A firewall that limits the rate of logins also counts those that it rejects."""
_CLOCK: Final = SystemClock()


class _Channel(socket.socket):
    """The input and output of ssh, with the methods that paramiko expects of its own channels."""

    process: subprocess.Popen[bytes]

    def get_name(self) -> str:
        return "sftp"

    def recv_ready(self) -> bool:
        return bool(select.select([self], [], [], 0)[0])

    def close(self) -> None:
        super().close()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(1)
        self.process.kill()
        self.process.wait()


class SftpStorage:
    def __init__(self, root: str, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._root, self._command, self._environment = root, command, environment
        self._idle: list[SFTPClient] = []
        self._slots, self._login_lock = threading.Semaphore(_SESSIONS_MAX), threading.Lock()
        self._failure = (0.0, "")
        """The time before which no login is attempted, and the reason."""

    def list_files(self, directory: str) -> dict[str, int]:
        def list_tree(session: SFTPClient, path: str) -> dict[str, int]:
            found: dict[str, int] = {}
            for each in session.listdir_attr(path):
                is_directory = stat.S_ISDIR(each.st_mode or 0)
                found |= (
                    list_tree(session, f"{path}/{each.filename}")
                    if is_directory
                    else {each.filename: each.st_size or 0}
                )
            return found

        try:
            return self._run(list_tree, directory)
        except FileNotFoundError:
            return {}

    def measure(self, path: str) -> int:
        return self._run(SFTPClient.stat, path).st_size or 0

    def read(self, path: str, start: int = 0, length: int = 0) -> bytes:
        def read_range(session: SFTPClient, path: str) -> bytes:
            with session.open(path) as file:
                size = file.stat().st_size or 0
                end = min(start + length, size) if length else size
                # paramiko needs quadratic time to assemble one large range.
                chunks = [(each, min(_CHUNK_BYTES, end - each)) for each in range(start, end, _CHUNK_BYTES)]
                return b"".join(file.readv(chunks)) if chunks else b""

        return self._run(read_range, path)

    def write(self, path: str, content: bytes) -> None:
        def upload(session: SFTPClient, path: str) -> None:
            temporary = f"{path}-restic-temp-{token_hex(8)}"
            _make_directory(session, posixpath.dirname(path))
            try:
                with session.open(temporary, "wx", bufsize=0) as file:
                    file.set_pipelined(True)
                    file.write(content[:-1])
                    file.set_pipelined(False)  # Only this makes the last write check the results of the others.
                    file.write(content[-1:])
                if session.stat(temporary).st_size != len(content):
                    raise OSError(errno.EIO, "the server has stored an incomplete file")
                session.rename(temporary, path)
            except OSError:
                session.remove(temporary)
                raise

        try:
            self._run(upload, path)
        except OSError as error:
            with suppress(OSError):
                if self.read(path) == content:  # restic has repeated a request, and a rename replaces no file.
                    return
            raise OSError(error.errno if error.errno != errno.ENOENT else errno.EACCES, error.strerror) from None

    def delete(self, path: str) -> None:
        self._run(SFTPClient.remove, path)

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _run[ResultT](self, action: Callable[[SFTPClient, str], ResultT], path: str) -> ResultT:
        with self._slots:
            session = self._take_session()
            try:
                result = action(session, posixpath.join(self._root, path))
            except FileNotFoundError:
                self._idle.append(session)
                raise
            except (OSError, EOFError, SFTPError, SSHException) as error:
                session.close()
                code = errno.EACCES if isinstance(error, PermissionError) else errno.EIO
                raise OSError(code, str(error) or "connection lost") from None
            self._idle.append(session)
            return result

    def _take_session(self) -> SFTPClient:
        with self._login_lock:
            while self._idle:
                if not (session := self._idle.pop()).sock.recv_ready():  # Otherwise, the connection is closed.
                    return session
                session.close()
            if _CLOCK.monotonic() < self._failure[0]:
                raise OSError(errno.EIO, self._failure[1])
            ours, theirs = socket.socketpair()
            with theirs, TemporaryFile("w+", errors="replace") as errors:
                process = subprocess.Popen(
                    self._command, env=self._environment, stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=errors
                )
                theirs.close()
                channel = _Channel(fileno=ours.detach())
                channel.process = process
                channel.settimeout(_TIMEOUT_S)
                try:
                    return SFTPClient(channel)  # type: ignore[arg-type]
                except (OSError, SFTPError, SSHException) as error:
                    channel.close()
                    errors.seek(0)
                    self._failure = _CLOCK.monotonic() + _LOGIN_PAUSE_S, errors.read().strip() or str(error)
                    raise OSError(errno.EIO, self._failure[1]) from None


def _make_directory(session: SFTPClient, path: str) -> None:
    try:
        session.stat(path or ".")
    except FileNotFoundError:
        _make_directory(session, posixpath.dirname(path))
        with suppress(OSError):  # Another session may have created it.
            session.mkdir(path, 0o700)
