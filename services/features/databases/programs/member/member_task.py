"""Reads what a member's task provides in addition to that of a single server."""

from __future__ import annotations

import hashlib
import os
import socket
import struct
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from swarmbus.features.databases.core.member_config import get_member_role
from swarmbus.features.databases.core.member_names import get_member_name
from swarmbus.features.databases.core.member_record import MemberNote
from swarmbus.features.databases.programs.environment import decode_variable, read_password
from swarmbus.features.databases.programs.member.marker import inspect_volume
from swarmbus.features.databases.programs.server.postgres_logins import build_verifier
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import MEMBERS
from swarmbus.features.databases.task_contract import MEMBER_API_PORT, MEMBER_PASSWORD_FILE, SLOT_VARIABLE
from swarmbus.kit.errors import InvalidArgument

_PROBE_TIMEOUT_S: Final = 2.0
_SSL_REQUEST: Final = struct.pack("!II", 8, 80877103)


class MemberTask(ServerTask):
    def __init__(self) -> None:
        super().__init__()
        self.slot = decode_variable(SLOT_VARIABLE, int)
        if not 1 <= self.slot <= MEMBERS or len(self.settings.members) != MEMBERS:
            raise InvalidArgument(
                f"database {self.settings.name} has exactly {MEMBERS} members, so slot {self.slot} can't run one"
            )
        self.name = get_member_name(self.slot)
        variable = f"PORT_{MEMBER_API_PORT}"
        self.api_port = decode_variable(variable, int) if os.environ.get(variable) else MEMBER_API_PORT
        self.password = read_password(MEMBER_PASSWORD_FILE)
        # With a constant salt, the primary changes the role only if the password has changed.
        salt = hashlib.sha256(f"{self.settings.generation}/{self.slot}".encode()).digest()[:16]
        self.verifier = build_verifier(self.password, salt)

    def build_note(self, *, has_data: bool) -> MemberNote:
        volume = inspect_volume(self)
        is_seed = volume.marker is not None and volume.marker.is_seed
        return MemberNote(
            has_data=has_data,
            is_seed=is_seed,
            can_follow_seed=True,
            is_retired=volume.is_retired,
            verifier=self.verifier,
        )

    def build_login(self, slot: int) -> Mapping[str, str]:
        """Return the variables with which a client program connects to another member."""
        address = self.settings.members[slot - 1]
        return {
            "PGHOST": address.host,
            "PGPORT": str(address.port),
            "PGUSER": get_member_role(self.slot),
            "PGPASSWORD": self.password,
            "PGDATABASE": "postgres",
            "PGCONNECT_TIMEOUT": "10",
            "PGSSLMODE": "disable",
        }

    def can_reach(self, slot: int) -> bool:
        """Return whether another member's PostgreSQL responds. A gateway accepts connections even if it doesn't."""
        address = self.settings.members[slot - 1]
        with suppress(OSError), socket.create_connection((address.host, address.port), _PROBE_TIMEOUT_S) as connection:
            connection.sendall(_SSL_REQUEST)
            return bool(connection.recv(1))
        return False
