"""Selects a client's control socket: the given path, then $SWARM_SOCKET, then this user's default socket."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.security.credential_text import detect_credential_kind
from swarmbus.kit.runtime.paths import well_known_socket

if TYPE_CHECKING:
    from pathlib import Path

SOCKET_VARIABLE = "SWARM_SOCKET"


def control_socket(given: str | Path | None = None) -> str:
    """Return the path of the control socket, without opening it.

    Raises InvalidArgument if the value is the contents of a credential instead of a path.
    """
    path = str(given or os.environ.get(SOCKET_VARIABLE) or well_known_socket())
    if kind := detect_credential_kind(path):
        hint = "save the credential to a file and use that path; in GitLab CI, make the variable's type File"
        raise InvalidArgument.at(
            "socket" if given else f"${SOCKET_VARIABLE}", f"must be a path, but is {kind}", hint=hint
        )
    return path
