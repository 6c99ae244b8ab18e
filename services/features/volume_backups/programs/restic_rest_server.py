"""Serves a node's directory to other nodes as a store for volume backups, using restic's REST protocol.

The server runs as a task of a service that ``swarmctl volume backup`` creates. Its port listens only on 127.0.0.1, and
the gateways forward it between nodes. The directory contains one repository per volume, which ``restic -r`` can also
open directly.

Invariants:

- Every request requires the password.
- A file's name is the checksum of its content.
- A write is on disk before it is acknowledged.
"""

from __future__ import annotations

import errno
import hashlib
import hmac
import os
import re
import stat
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import count
from json import dumps
from pathlib import Path
from typing import IO, Final

from swarmbus.addons.loopback_server import USER, LoopbackServer, RangeRequestHandler, drop_privileges
from swarmbus.features.volume_backups.records import BACKUP_SERVER_USER
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.files import make_directory, read_chunks, sync_directory
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

KINDS: Final = ("data", "index", "keys", "locks", "snapshots")
FILE_BYTES_MAX: Final = 1 << 30
"""restic's pack files are about 16 MiB, but the index of a large repository can reach hundreds of MiB."""
IDLE_S: Final = 120.0
LISTING_MEDIA_TYPE: Final = "application/vnd.x.restic.rest.v2"
_REQUEST_PATH: Final = re.compile(r"/([A-Za-z0-9][A-Za-z0-9_.-]*)/(?:(config)|([a-z]+)/([0-9a-f]{64})?)?")
_TEMP_PREFIX: Final = ".arriving-"
_NUMBERS: Final = count()
STATUS_BY_ERROR: Final = {
    errno.ENOSPC: HTTPStatus.INSUFFICIENT_STORAGE,
    errno.EDQUOT: HTTPStatus.INSUFFICIENT_STORAGE,
    errno.EACCES: HTTPStatus.FORBIDDEN,
    errno.EPERM: HTTPStatus.FORBIDDEN,
    errno.EROFS: HTTPStatus.FORBIDDEN,
}
"""Maps file system errors to HTTP statuses that restic doesn't retry."""


class RepositoryServer(LoopbackServer):
    def __init__(self, port: int, directory: Path, password: bytes) -> None:
        super().__init__(port, _ResticRequestHandler)
        self.directory = directory
        self.authorization = b"Basic " + b64encode(BACKUP_SERVER_USER.encode() + b":" + password)
        self.create_lock = threading.Lock()
        """Held while a repository is being created."""


def prepare_backup_directory(directory: Path) -> None:
    """Create the backup directory, or adopt one that is used only for backups. Raises FailedPrecondition otherwise."""
    if not directory.exists():
        make_directory(directory)
    if can_switch_users() and directory.stat().st_uid == 0:
        if any(directory.iterdir()):
            raise FailedPrecondition(
                f"{directory} contains other files: specify a directory that is used only for backups",
                hint=f"if these are backups from another host, run: chown -R {USER}:{USER} {directory}",
            )
        os.chown(directory, USER, USER)


def serve(port: int, directory: Path, secret: Path) -> None:
    """Serve a backup directory until the task stops. Clients authenticate with the password in the file ``secret``."""
    password = secret.read_bytes().strip()
    prepare_backup_directory(directory)
    directory = drop_privileges(directory)
    for leftover in directory.glob(f"*/{_TEMP_PREFIX}*"):
        leftover.unlink(missing_ok=True)
    with RepositoryServer(port, directory, password) as server:
        server.serve_forever()


def parse_request_path(path: str) -> tuple[str, str, str] | None:
    """Return the repository, file kind, and file name of a valid path. The last two can be empty."""
    found = _REQUEST_PATH.fullmatch(path.partition("?")[0])
    if found is None or found[3] not in {None, *KINDS}:
        return None
    return found[1], found[2] or found[3] or "", found[4] or ""


class _ResticRequestHandler(RangeRequestHandler):
    server: RepositoryServer
    timeout = IDLE_S
    _unread_bytes = 0
    """How much of the request's body is still to be received."""

    def do_GET(self) -> None:  # noqa: N802
        """Handle a request. File system errors are reported in the HTTP status line, the only part that restic prints."""
        request = self._parse_request()
        if request is None:
            return
        try:
            {"POST": self._handle_post, "DELETE": self._handle_delete}.get(self.command, self._handle_get)(*request)
        except ConnectionError, TimeoutError:
            raise
        except OSError as error:
            # Report an absolute path. Paths here are relative to the working directory, which is the backup directory.
            reason = f"{error.strerror}: {Path(error.filename2 or error.filename or request[0]).absolute()}"
            if error.errno == errno.EACCES:
                reason += f" (on that node, run `chown -R {os.geteuid()}:{os.getegid()} {request[0].absolute()}`)"
            print(f"{self.command} {self.path} failed: {reason}", flush=True)
            for _ in self._read_body():
                # Discard the rest of the body. Otherwise, a client that is still sending sees a connection reset
                # instead of the response.
                pass
            status = STATUS_BY_ERROR.get(error.errno or 0, HTTPStatus.INTERNAL_SERVER_ERROR)
            self.reply(status, reason="".join(each if " " <= each <= "~" else "?" for each in reason))

    do_POST = do_DELETE = do_GET  # noqa: N815

    def _handle_get(self, repository: Path, kind: str, name: str) -> None:
        """Send a file, a byte range of it, or the names and sizes of all files of one kind."""
        if kind in KINDS and not name:
            found = list(_list_files(repository / kind, depth=int(kind == "data")))
            self.reply(HTTPStatus.OK, dumps(found).encode(), {"Content-Type": LISTING_MEDIA_TYPE})
        else:
            self._send_file(locate_file(repository, kind, name))

    def _handle_post(self, repository: Path, kind: str, name: str) -> None:
        """Create a repository or store a file."""
        if not kind:
            with self.server.create_lock:
                for each in KINDS:
                    make_directory(repository / each)
                sync_directory(repository)
            self.reply(HTTPStatus.OK)
        elif kind == "config" or name:
            self._store_file(repository, kind, name)
        else:
            self.reply(HTTPStatus.BAD_REQUEST)

    def _handle_delete(self, repository: Path, kind: str, name: str) -> None:
        if kind != "config" and not name:
            # Reject a DELETE without a file name. Clients never need to delete all files in one request.
            self.reply(HTTPStatus.BAD_REQUEST)
            return
        try:
            locate_file(repository, kind, name).unlink()
        except FileNotFoundError:
            self.reply(HTTPStatus.NOT_FOUND)
        else:
            self.reply(HTTPStatus.OK)

    def _parse_request(self) -> tuple[Path, str, str] | None:
        """Return the repository, file kind, and file name, or None if an error response has been sent."""
        given = self.headers.get("Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(given, self.server.authorization):
            self.close_connection = True  # Close the connection, because the rest of the request is left unread.
            self.reply(HTTPStatus.UNAUTHORIZED, headers={"WWW-Authenticate": "Basic"})
            return None
        if (parsed := parse_request_path(self.path)) is None:
            self.close_connection = True
            self.reply(HTTPStatus.NOT_FOUND)
            return None
        repository, kind, name = parsed
        return self.server.directory / repository, kind, name

    def _store_file(self, repository: Path, kind: str, name: str) -> None:
        """Receive a file, and respond once it is on disk."""
        size = self.headers.get("Content-Length", "")
        target = locate_file(repository, kind, name)
        if not size.isascii() or not size.isdigit() or int(size) > FILE_BYTES_MAX:
            self.close_connection = True
            self.reply(HTTPStatus.LENGTH_REQUIRED)
            return
        self._unread_bytes = int(size)
        if kind == "config" and target.exists():
            self.close_connection = True
            self.reply(HTTPStatus.FORBIDDEN)  # Never overwrite the config file of an existing repository.
            return
        temp_file = repository / f"{_TEMP_PREFIX}{next(_NUMBERS)}"
        try:
            status = self._receive_into_temp_file(temp_file, name)
            if status is HTTPStatus.OK:
                target.parent.mkdir(mode=0o700, exist_ok=True)
                temp_file.replace(target)
                sync_directory(target.parent)
        finally:
            temp_file.unlink(missing_ok=True)
        self.close_connection = status is not HTTPStatus.OK
        self.reply(status)

    def _read_body(self) -> Iterator[bytes]:
        for chunk in read_chunks(self.rfile, self._unread_bytes):
            self._unread_bytes -= len(chunk)
            yield chunk

    def _receive_into_temp_file(self, temp_file: Path, name: str) -> HTTPStatus:
        content = hashlib.sha256()
        with temp_file.open("wb") as file:
            for chunk in self._read_body():
                content.update(chunk)
                file.write(chunk)
            file.flush()
            os.fsync(file.fileno())
        is_whole = not self._unread_bytes and (not name or content.hexdigest() == name)
        return HTTPStatus.OK if is_whole else HTTPStatus.BAD_REQUEST

    def _send_file(self, path: Path) -> None:
        try:
            file = path.open("rb")
        except FileNotFoundError, IsADirectoryError, NotADirectoryError:
            self.reply(HTTPStatus.NOT_FOUND)
            return
        with file:
            try:
                self.send_requested_range(os.fstat(file.fileno()).st_size, partial(_read_range, file))
            except OSError as error:  # The status line has already been sent, so the error can only be logged.
                print(f"failed to send {path.absolute()}: {error}", flush=True)


def _read_range(file: IO[bytes], start: int, end: int) -> Iterator[bytes]:
    file.seek(start)
    return read_chunks(file, end - start)


def _list_files(directory: Path, depth: int) -> Iterator[dict[str, str | int]]:
    """Yield the name and size of each file ``depth`` levels below a directory; raises OSError.

    ``Path.glob`` skips directories that it can't read, which would make their files look lost.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        for path in sorted(directory.iterdir()):
            if depth:
                yield from _list_files(path, depth - 1)
                continue
            # A file can disappear during the listing, when another restic client removes its lock file.
            with suppress(FileNotFoundError):
                status = path.stat()
                if stat.S_ISREG(status.st_mode):
                    yield {"name": path.name, "size": status.st_size}


def locate_file(repository: Path, kind: str, name: str) -> Path:
    """Return a file's path, using the same layout as a local restic repository."""
    if kind == "data":
        return repository / kind / name[:2] / name
    return repository / kind / name if name else repository / (kind or ".none")
