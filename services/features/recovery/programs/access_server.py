"""Serves the cluster's repositories with restic's REST protocol, to the nodes that the leader has granted them.

This is the main process of the state store. ``volume_backups/programs/cluster_login.py`` is the client's side.
"""

from __future__ import annotations

import errno
import hmac
import threading
from base64 import b64decode
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from swarmbus.addons.loopback_server import LoopbackServer, RangeRequestHandler
from swarmbus.features.recovery.core.store_service import GRANTS_FILE, Grant
from swarmbus.features.recovery.programs.guarded_repository import GuardedRepository
from swarmbus.features.recovery.programs.storages import Storage, open_storage
from swarmbus.features.recovery.records import derive_node_token
from swarmbus.features.volume_backups.programs import restic_rest_server as rest
from swarmbus.features.volume_backups.programs.cluster_login import LOG_IN, PRUNE
from swarmbus.features.volume_backups.programs.restic import (
    CLUSTER_MAINTENANCE_SIZE,
    ResticRepository,
    name_directory,
)
from swarmbus.features.volume_backups.records import RECOVERY_KEY
from swarmbus.features.volume_backups.spec.destinations import Destination
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.storage.volume_copies import CACHE
from swarmbus.kit.runtime.clock import SystemClock

FILE_BYTES_MAX: Final = 160 << 20
"""restic's largest pack size, and a margin."""
_SMALL_BYTES: Final = 1 << 20
_TRANSFERS_MAX: Final = 4
"""The number of large files that the server has in memory for each node. Three nodes can transfer that many concurrently."""
_STATUS_BY_ERROR: Final = {**rest.STATUS_BY_ERROR, errno.ENOENT: HTTPStatus.NOT_FOUND}


class _Login(NamedTuple):
    grant: Grant
    token: str
    where: str
    name: str


class AccessServer(LoopbackServer):
    def __init__(self, port: int, directory: Path, environment: Mapping[str, str]) -> None:
        self.data_key = Path(environment["SWARMBUS_SECRETS_DIR"], RECOVERY_KEY).read_text().strip()
        self.transfers = defaultdict[str, threading.Semaphore](lambda: threading.Semaphore(_TRANSFERS_MAX))
        self.all_transfers, self.prune_lock = threading.Semaphore(3 * _TRANSFERS_MAX), threading.Lock()
        self._grants_file = directory / GRANTS_FILE
        self._environment = {**environment, CACHE: str(directory / "cache")}
        self._lock = threading.Lock()
        self._storages: dict[Destination, tuple[Storage, ResticRepository]] = {}
        """The repository owns the descriptors that the command of ssh names."""
        self._repositories: dict[tuple[Destination, str], GuardedRepository] = {}
        self._located: dict[tuple[str, str], GuardedRepository] = {}
        super().__init__(port, _Handler)

    def server_close(self) -> None:
        super().server_close()
        for storage, _ in self._storages.values():
            storage.close()

    def authorize(self, header: str) -> _Login | None:
        try:
            node_id, _, password = b64decode(header.removeprefix("Basic ")).decode("ascii").partition(":")
            token, *location = password.split(".")
            where, name = (bytes.fromhex(each).decode() for each in location)
            if not hmac.compare_digest(token, derive_node_token(self.data_key, node_id)):
                return None
            grants = msgspec.json.decode(self._grants_file.read_bytes(), type=list[Grant])
        except ValueError, FileNotFoundError:
            return None
        own = [each for each in grants if each.node_id == node_id and each.covers(where, name)]
        return _Login(max(own, key=lambda each: each.can_append), token, where, name) if own else None

    def open_directly(self, where: str, name: str) -> ResticRepository:
        return ResticRepository(name, where, None, self._environment)

    def expire_location(self, where: str, name: str) -> None:
        self._located.pop((where, name), None)

    def get_repository(self, where: str, name: str) -> GuardedRepository:
        """Return a repository in the place where restic finds it. That can change if the address has two meanings."""
        with self._lock:
            if (found := self._located.get((where, name))) is not None:
                return found
            direct = self.open_directly(where, name)
            if (key := direct.destination) not in self._storages:
                self._storages[key] = open_storage(direct), direct
            new = GuardedRepository(self._storages[key][0], direct.directory_name, name, self.data_key)
            found = self._located[where, name] = self._repositories.setdefault((key, name), new)
            return found


class _Handler(RangeRequestHandler):
    server: AccessServer
    timeout = rest.IDLE_S
    disable_nagle_algorithm = True

    def do_GET(self) -> None:  # noqa: N802
        login = self.server.authorize(self.headers.get("Authorization", ""))
        size = self.headers.get("Content-Length", "0")
        if login is None:
            self._reject(HTTPStatus.UNAUTHORIZED, "this node may not use the repository")
        elif not (size.isascii() and size.isdigit()) or int(size) > FILE_BYTES_MAX:
            self._reject(HTTPStatus.FORBIDDEN, "the file is too large")
        elif self.path == LOG_IN:
            self.server.expire_location(login.where, login.name)
            self.reply(HTTPStatus.OK, name_directory(self.server.data_key, login.name).encode())
        elif self.command not in {"GET", "HEAD"} and not login.grant.can_append:
            self._reject(HTTPStatus.FORBIDDEN, "this node may only read the repository")
        elif self.path == PRUNE and self.command == "POST":
            self._prune(login)
        elif parsed := rest.parse_request_path(self.path):
            _, kind, name = parsed
            is_large = int(size) > _SMALL_BYTES or (kind == "data" and self.command == "GET")
            with ExitStack() as slots:
                if is_large:
                    slots.enter_context(self.server.transfers[login.grant.node_id])
                    slots.enter_context(self.server.all_transfers)
                self._serve_file(login, kind, name, self.rfile.read(int(size)), int(size))
        else:
            self._reject(HTTPStatus.NOT_FOUND, "no such file")

    do_POST = do_DELETE = do_GET  # noqa: N815

    def _serve_file(self, login: _Login, kind: str, name: str, content: bytes, size: int) -> None:
        if len(content) != size:
            raise ConnectionError("the request is incomplete")
        try:
            status, body, headers = self._run(login, kind, name, content)
        except OSError as error:
            self._reject(_STATUS_BY_ERROR.get(error.errno or 0, HTTPStatus.BAD_GATEWAY), error.strerror or str(error))
        except SwarmError as error:
            self._reject(HTTPStatus.BAD_GATEWAY, str(error))
        except ValueError as error:
            self._reject(HTTPStatus.FORBIDDEN, str(error))  # restic would repeat a bad request.
        else:
            length = body if isinstance(body, int) else len(body)
            self.respond(status, None, headers, length, () if isinstance(body, int) else (body,))

    def _run(
        self, login: _Login, kind: str, name: str, content: bytes
    ) -> tuple[HTTPStatus, bytes | int, dict[str, str]]:
        """Return the status, the body or only its size, and the headers."""
        repository, is_file = self.server.get_repository(login.where, login.name), bool(name) or kind == "config"
        body: bytes | int = b""
        match self.command:
            case "POST" if is_file:
                repository.add(kind, name, content, login.token, SystemClock().wall())
            case "POST" if not kind:
                pass  # A storage creates its directories with their first files.
            case "DELETE" if is_file:
                repository.delete(kind, name, login.grant.keep)
            case "HEAD" if is_file:
                body = repository.measure(kind, name, login.token)
            case "GET" if is_file and (found := self.match_range_header()):
                start = int(found[1])
                body = repository.read(kind, name, login.token, start, int(found[2]) + 1 - start if found[2] else 0)
                return HTTPStatus.PARTIAL_CONTENT, body, {"Content-Range": f"bytes {start}-{start + len(body) - 1}/*"}
            case "GET" if is_file:
                body = repository.read(kind, name, login.token)
            case "GET" if kind:
                files = repository.list_files(kind, login.token)
                listing = [{"name": each, "size": size} for each, size in files.items()]
                return HTTPStatus.OK, msgspec.json.encode(listing), {"Content-Type": rest.LISTING_MEDIA_TYPE}
            case _:
                raise ValueError("the request names no file")
        return HTTPStatus.OK, body, {}

    def _prune(self, login: _Login) -> None:
        try:
            with self.server.prune_lock:  # The jobs prune at the same times, and each restic needs much memory.
                direct = self.server.open_directly(login.where, login.name)
                direct.prune(f"--max-repack-size={CLUSTER_MAINTENANCE_SIZE}")
        except SwarmError as error:
            self._reject(HTTPStatus.BAD_GATEWAY, str(error))
        else:
            self.reply(HTTPStatus.OK)

    def _reject(self, status: HTTPStatus, cause: str) -> None:
        """restic prints only the status line. The connection ends, because the request may not have been read."""
        reason = "".join(each if " " <= each <= "~" else " " for each in cause)
        self.reply(status, cause.encode(errors="replace"), {"Connection": "close"}, reason)
