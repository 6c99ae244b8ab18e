"""A user's credential: a file with the user's key and the managers' addresses. Anyone who has it can act as that user.

Created by ``client.users``, and read by ``remote_api``.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import ClusterId
from swarmbus.kit.model.objects import ManagerPeer, Node
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.files import write_atomic


class Credential(Value, tag_field="type", tag="swarmbus-credential"):
    """The contents of a credential file."""

    user: str
    role: UserRole
    cluster_id: ClusterId
    ends_at: float
    """When the credential expires, in seconds since the epoch."""
    secret: bytes = msgspec.field(name="key")
    """The user's private X25519 key, as raw bytes."""
    roots: bytes
    """The root certificates, in PEM format, that verify the managers' certificates."""
    managers: tuple[ManagerPeer, ...]
    lasts_s: float = 0.0
    """The credential's validity period in seconds."""
    learnt_at: float = 0.0
    """When the list of managers was last refreshed."""
    token: str = ""
    """The ``Authorization: Bearer`` token for HTTP access."""
    stacks: tuple[str, ...] = ()
    """The stacks to which the user is restricted, copied from the user's record."""

    @property
    def rights(self) -> str:
        """A short description of the user's permissions."""
        return describe_permissions(self.role, self.stacks)

    def __repr__(self) -> str:
        """Omit the key and token, because the representation may be logged."""
        return f"Credential({self.user!r}, {self.role!r})"


def describe_permissions(role: UserRole, stacks: Iterable[str]) -> str:
    scope = ", ".join(stacks)
    return f"{role} in {scope}" if scope else role.value


def managers_among(nodes: Iterable[Node]) -> tuple[ManagerPeer, ...]:
    """Return the address and certificate of each manager that has reported them."""
    return tuple(
        ManagerPeer(node_id=node.id, addr=node.remote_addr, certificate=node.certificate.certificate)
        for node in nodes
        if node.remote_addr and node.certificate.certificate
    )


def read_credential(data: bytes, source: str) -> Credential:
    """Parse the contents of a credential file.

    Raises InvalidArgument, with ``source`` as the file name in the message.
    """
    try:
        return msgspec.json.decode(decode_bytes(data, "strict"), type=Credential)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        hint = "an admin can create one with `swarmctl user create NAME --role ROLE --output FILE`"
        raise InvalidArgument.at(source, f"is not a valid credential: {str(error)[:200]}", hint=hint) from None


def encode_credential(credential: Credential) -> str:
    """Return the contents of a credential file, as one line."""
    return msgspec.json.encode(credential).decode()


def save_credential(credential: Credential, file: Path) -> None:
    """Write a credential to a file that only its owner can read."""
    write_atomic(file, f"{encode_credential(credential)}\n".encode(), mode=0o600)
