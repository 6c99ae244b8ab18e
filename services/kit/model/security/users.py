"""Users: people and applications that access the cluster over the remote API, each with a key and a role.

A user is stored as a resource (a generic object) of a built-in extension, so that any release that supports resources
can store it.

Invariants:

- Anyone who can write resources can create users, so only admins can write resources.
- A record that can't be decoded is never accepted as a user.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from enum import StrEnum

import msgspec

from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.objects import Meta, Object, Resource
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.value import Value

KIND = "swarmbus-user"
"""Name of the extension whose resources are users."""
KIND_SPEC = ExtensionSpec(
    annotations=Annotations(name=KIND), description="users of the remote API; see `swarmctl user ls`"
)
KEY_BYTES = 32
LAST_USED_INTERVAL_S = 3600.0
"""Minimum interval between updates of a user's last-used time, which can therefore lag by this much."""
_DAY_S = 86400.0
TEMPORARY_S = 7 * _DAY_S
"""A credential that was issued for at most this long is meant to expire."""
_EARLIER_DEFAULT_TTL_S = 90 * _DAY_S
_WRITE_DELAY_S = 60.0
TOKEN_PREFIX = "SWMUSR-"
"""Prefix of user tokens for HTTP, which distinguishes them from other bearer tokens."""
TOKEN_BYTES = 32
_STACK_ROLE_SUFFIX = " in stacks"
"""Suffix of the stored role of a user who is limited to stacks.

A release without stack limits doesn't recognize the suffixed role, so it rejects the user instead of granting the
unrestricted role.
"""
_PREFIX = "user:"
"""Prefix of a user's resource name, because resources of all kinds share one namespace."""
_NAME = re.compile(r"[a-z][a-z0-9._-]{0,62}")


class UserRole(StrEnum):
    """A user's permission level. Each role includes the permissions of the roles before it."""

    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"

    def covers(self, least: UserRole) -> bool:
        """Return whether this role has the permissions of ``least``."""
        order = tuple(UserRole)
        return order.index(self) >= order.index(least)


class User(Value):
    name: str
    role: UserRole
    public_key: bytes
    """The X25519 key that the user authenticates with."""
    ends_at: float
    """When the user's access expires, in seconds since the epoch."""
    token_digest: bytes = b""
    """Digest of the user's HTTP token. Only the user has the token itself."""
    stacks: tuple[str, ...] = ()
    """Names and patterns of the stacks that the user is limited to. Empty means no limit."""
    used_at: float = 0.0
    """When the user was last active, updated periodically. 0 means never."""
    issued_at: float = 0.0
    """When the current credential was issued. 0 if an earlier release wrote the record."""

    def has_permissions_of(self, other: User) -> bool:
        return (self.role, self.stacks) == (other.role, other.stacks)


def estimate_issue_time(user: User, meta: Meta) -> float:
    """Return ``issued_at``. If it's missing, return the last write for a short-lived credential, or else the first."""
    if user.issued_at:
        return user.issued_at
    if abs(user.ends_at - meta.created_at - _EARLIER_DEFAULT_TTL_S) < _WRITE_DELAY_S:
        return meta.created_at
    # A write that recorded a use may have come long after the renewal, so it is weaker evidence of a short lifetime.
    is_renewal = meta.updated_at - user.used_at > _WRITE_DELAY_S
    is_short_lived = user.ends_at - meta.updated_at < (TEMPORARY_S if is_renewal else _DAY_S) + 1
    return meta.updated_at if is_short_lived else meta.created_at


def format_expiry(seconds: float) -> str:
    """Format the time at which a user's access expires."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def build_user_token(entropy: bytes) -> str:
    """Return a user's token for HTTP. ``entropy`` must be 32 new random bytes."""
    assert len(entropy) == TOKEN_BYTES, "a token must be as long as a key"
    return TOKEN_PREFIX + entropy.hex()


def hash_token(token: str) -> bytes:
    """Return the digest that is stored for a token.

    A fast, unsalted hash is enough, because the token's 32 random bytes can't be guessed.
    """
    import hashlib  # noqa: PLC0415 - every command imports user roles, but few need to hash a token

    return hashlib.sha256(token.encode()).digest()


def is_user_name(name: str) -> bool:
    """Return whether a user name is valid. A valid name can't be confused with a numeric UID."""
    return _NAME.fullmatch(name) is not None


def parse_caller_name(addr: str) -> str | None:
    """Return the user name in ``Caller.addr``, or None for a node or the control socket."""
    kind, _, name = addr.partition(":")
    return name if kind == "uid" and is_user_name(name) else None


def user_resource_name(name: str) -> str:
    return _PREFIX + name


def encode_user_resource(user: User) -> ResourceSpec:
    record = msgspec.to_builtins(user)
    if user.stacks:
        record["role"] += _STACK_ROLE_SUFFIX
    return ResourceSpec(
        annotations=Annotations(name=user_resource_name(user.name)), kind=KIND, payload=msgspec.json.encode(record)
    )


def is_user_resource(item: Object) -> bool:
    return isinstance(item, Resource) and item.spec.kind == KIND


def decode_user(resource: Resource) -> User | None:
    """Decode a user from a resource. Return None if it isn't a user, or if this release can't decode it."""
    if not is_user_resource(resource):
        return None
    try:
        record = msgspec.json.decode(resource.spec.payload, type=dict[str, object])
        role = str(record.get("role", ""))
        user = msgspec.convert({**record, "role": role.removesuffix(_STACK_ROLE_SUFFIX)}, User)
    except msgspec.DecodeError:
        return None
    is_valid = is_user_name(user.name) and resource.name == user_resource_name(user.name)
    is_valid = (
        is_valid
        and bool(user.stacks) is role.endswith(_STACK_ROLE_SUFFIX)
        and not (user.stacks and user.role is UserRole.ADMIN)
    )
    return user if is_valid and len(user.public_key) == KEY_BYTES else None
