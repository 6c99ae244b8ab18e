"""Encodes the commands in Raft log entries. The first byte is the command kind, and the rest is strictly typed msgpack.

The Raft library, pysyncobj, replicates a command whose first byte it doesn't recognize without inspecting it. It
therefore never unpickles these commands.

A leader writes only valid commands, so a command that can't be decoded must come from a newer release. A member that
encounters one exits with ``Outdated`` instead of skipping it.
"""

from __future__ import annotations

import msgspec

from swarmbus.kit.state.transaction import Transaction
from swarmbus.raft.core.entries import NO_OP, Entry
from swarmbus.raft.core.members import MembershipChange
from swarmbus.raft.core.schema_compatibility import make_outdated_version_error

TRANSACTIONS = b"\x10"
MEMBERSHIP = b"\x11"
KINDS = frozenset({NO_OP, TRANSACTIONS, MEMBERSHIP})

Transactions = tuple[Transaction, ...]

_encoder = msgspec.msgpack.Encoder()
_transactions = msgspec.msgpack.Decoder(Transactions)
_membership = msgspec.msgpack.Decoder(MembershipChange)


def encode_transactions(transactions: list[Transaction]) -> bytes:
    """Encode transactions as one command. They are applied in the given order."""
    return TRANSACTIONS + _encoder.encode(transactions)


def encode_membership(change: MembershipChange) -> bytes:
    return MEMBERSHIP + _encoder.encode(change)


def decode_transactions(entry: Entry) -> Transactions:
    """Return the transactions of an entry, or an empty tuple for another kind of entry."""
    if entry.command[:1] != TRANSACTIONS:
        return ()
    try:
        return _transactions.decode(memoryview(entry.command)[1:])
    except msgspec.MsgspecError as error:
        raise make_outdated_version_error(f"entry {entry.index} of the Raft log", str(error)) from None


def decode_membership_change(entry: Entry) -> MembershipChange | None:
    """Return the membership change of an entry, or None for another kind of entry.

    This is called for every entry that is added to the log, so no member accepts an entry of an unknown kind.
    """
    kind = entry.command[:1]
    if kind != MEMBERSHIP:
        if kind not in KINDS:
            raise make_outdated_version_error(
                f"entry {entry.index} of the Raft log", f"the entry has the unknown type {kind.hex()}"
            )
        return None
    try:
        return _membership.decode(memoryview(entry.command)[1:])
    except msgspec.MsgspecError as error:
        raise make_outdated_version_error(f"entry {entry.index} of the Raft log", str(error)) from None
