"""Connects a task to one of the cluster's repositories, through the state store (``recovery/programs/access_server.py``).

The user name of HTTP basic authentication is the node's ID. The password has its token and the repository, so that
restic's messages don't reveal the destination.
"""

from __future__ import annotations

from base64 import b64encode
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.volume_backups.records import ClusterAccess
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.runtime.clock import poll_blocking
from swarmbus.kit.runtime.host.local_address import LOOPBACK

LOG_IN, PRUNE = "/login", "/prune"
LOGIN_TIMEOUT_S: Final = 60.0
"""The state store may still be starting, and learns of a new task only shortly after this node."""
_POLL_S: Final = 0.1
_PRUNE_TIMEOUT_S: Final = 3600.0


class ClusterLogin:
    def __init__(self, access: ClusterAccess, where: str, name: str) -> None:
        """Raises Unavailable. This doesn't contact the destination."""
        self.token, self._port = access.token, access.port
        self._credentials = f"{access.node_id}:{access.token}.{where.encode().hex()}.{name.encode().hex()}"
        self.url = f"rest:http://{self._credentials}@{LOOPBACK}:{access.port}/repository/"
        status, text = 0, ""
        for _ in poll_blocking(LOGIN_TIMEOUT_S, _POLL_S):
            status, text = self._post(LOG_IN, LOGIN_TIMEOUT_S)
            if status == HTTPStatus.OK:
                break
        if status != HTTPStatus.OK:
            raise Unavailable(f"cannot log in to the cluster's backups: {text}; run `swarmctl why backup-state`")
        self.directory_name = text

    def request_prune(self) -> None:
        """Have the state store delete the data that no snapshot uses. Raises FailedPrecondition."""
        status, text = self._post(PRUNE, _PRUNE_TIMEOUT_S)
        if status != HTTPStatus.OK:
            raise FailedPrecondition(text)

    def _post(self, path: str, timeout_s: float) -> tuple[int, str]:
        headers = {"Authorization": f"Basic {b64encode(self._credentials.encode()).decode()}"}
        try:
            with closing(HTTPConnection(LOOPBACK, self._port, timeout=timeout_s)) as connection:
                connection.request("POST", path, b"", headers)
                response = connection.getresponse()
                return response.status, response.read().decode(errors="replace")
        except OSError, HTTPException:
            return 0, "the state store does not respond"


def log_in(secret: Path, where: str, name: str) -> ClusterLogin | None:
    """Return None if the task has no such secret. Raises Unavailable."""
    if not secret.exists():
        return None
    return ClusterLogin(msgspec.json.decode(secret.read_bytes(), type=ClusterAccess), where, name)
