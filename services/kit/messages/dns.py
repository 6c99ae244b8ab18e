"""Parses DNS queries and encodes DNS responses. This module does no I/O, and the caller resolves the names.

References: RFC 1035, 2308, 6891.

Invariant: a response never exceeds the client's size limit. Records that don't fit are omitted, and the response is
marked as truncated.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

TTL_S = 2
NEGATIVE_TTL_S = 1
PLAIN_BYTES_MAX = 512
EDNS_BYTES_MAX = 1232
"""The maximum size of a UDP response with EDNS. This size fits in one packet on any network path."""
STREAM_BYTES_MAX = 65535
QUERY_BYTES_MAX = 512
LABELS_MAX = 127
"""The maximum number of labels that a DNS name can have. Queries to spam blocklists use names with many labels."""

A, SOA, PTR, AAAA, SRV, OPT, ANY, IN = 1, 6, 12, 28, 33, 41, 255, 1
"""The codes of the DNS record types, followed by the code of the Internet class (``IN``)."""
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED, BADVERS = 0, 1, 2, 3, 4, 5, 16

_HEADER = struct.Struct("!6H")
_QR, _AA, _TC, _RD, _RA = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080
_OPCODE = 0x7800

Names = tuple[str, ...]


class Question(NamedTuple):
    """A parsed query. ``name`` has the lowercase labels, from left to right."""

    number: int
    flags: int
    name: Names
    kind: int
    klass: int
    raw: bytes
    """The question section as received, which is copied into the response."""
    bytes_max: int
    has_edns: bool
    edns_version: int = 0

    @property
    def error_code(self) -> int:
        """The error code if the query is unsupported regardless of its name, or NOERROR."""
        if self.flags & _OPCODE:
            return NOTIMP
        return BADVERS if self.edns_version else NOERROR


class MalformedQuery(Exception):
    """The data isn't a valid query."""


def is_query(data: bytes) -> bool:
    """Return whether a packet is a query that should get a response."""
    return len(data) >= _HEADER.size and not struct.unpack_from("!H", data, 2)[0] & _QR


def parse_query(query: bytes) -> Question:
    """Parse a DNS query. Raises MalformedQuery if it is invalid."""
    number, flags, questions, ancount, authorities, additional = _HEADER.unpack_from(query)
    if questions != 1 or ancount or authorities or additional > 1 or len(query) > QUERY_BYTES_MAX:
        raise MalformedQuery
    name, end = _parse_name(query, _HEADER.size)
    try:
        kind, klass = struct.unpack_from("!HH", query, end)
        bytes_max, has_edns, version = PLAIN_BYTES_MAX, False, 0
        if additional and query[end + 4] == 0:
            extra_kind, size, _, version = struct.unpack_from("!HHBB", query, end + 5)
            has_edns = extra_kind == OPT
            bytes_max = max(PLAIN_BYTES_MAX, min(size, EDNS_BYTES_MAX)) if has_edns else PLAIN_BYTES_MAX
    except struct.error, IndexError:
        raise MalformedQuery from None
    raw = query[_HEADER.size : end + 4]
    return Question(
        number=number,
        flags=flags,
        name=name,
        kind=kind,
        klass=klass,
        raw=raw,
        bytes_max=bytes_max,
        has_edns=has_edns,
        edns_version=version if has_edns else 0,
    )


def encode_error_response(query: bytes, code: int = FORMERR) -> bytes:
    """Return an error response with only the query's ID and a code, for a query that is malformed or can't be served."""
    number, flags = struct.unpack_from("!HH", query)
    return _HEADER.pack(number, _QR | (flags & (_OPCODE | _RD)) | code, 0, 0, 0, 0)


def encode_record(kind: int, data: bytes, ttl_s: int = TTL_S, owner: bytes = b"\xc0\x0c") -> bytes:
    """Encode a record for the queried name, or for ``owner`` if it is given."""
    return owner + struct.pack("!HHIH", kind, IN, ttl_s, len(data)) + data


def reply(
    question: Question,
    code: int,
    records: Sequence[bytes] = (),
    *,
    zone: Names | None = None,
    recurses: bool = False,
    is_stream: bool = False,
) -> bytes:
    """Encode a DNS response.

    If ``zone`` is given, the response is authoritative. An authoritative response without records includes an SOA
    record with the negative caching TTL.
    """
    flags = _QR | (question.flags & (_OPCODE | _RD)) | (code & 15)
    flags |= (0 if zone is None else _AA) | (_RA if recurses else 0)
    authority = b""
    if zone is not None and not records:
        names = pack_name(zone) + pack_name(("hostmaster", *zone))
        authority = encode_record(
            SOA, names + struct.pack("!5I", 1, 3600, 600, 86400, NEGATIVE_TTL_S), 1, pack_name(zone)
        )
    extra = b"\0" + struct.pack("!HHBBHH", OPT, EDNS_BYTES_MAX, code >> 4, 0, 0, 0) if question.has_edns else b""

    def pack_response(flags: int, records: Sequence[bytes], authority: bytes) -> bytes:
        header = _HEADER.pack(question.number, flags, 1, len(records), bool(authority), bool(extra))
        return header + question.raw + b"".join(records) + authority + extra

    bytes_max = STREAM_BYTES_MAX if is_stream else question.bytes_max
    whole = pack_response(flags, records, authority)
    if len(whole) <= bytes_max:
        return whole
    # Include as many records as fit, because some resolvers (musl before 1.2.4) don't retry a truncated response over
    # TCP.
    available = bytes_max - len(pack_response(flags, (), b""))
    fitting = [each for each, end in zip(records, accumulate(map(len, records)), strict=True) if end <= available]
    return pack_response(flags | _TC, fitting, b"")


def pack_name(labels: Names) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode("latin-1", "replace") for label in labels) + b"\0"


def _parse_name(query: bytes, start: int) -> tuple[Names, int]:
    labels: list[str] = []
    offset = start
    while offset < len(query):
        size = query[offset]
        if size == 0:
            return tuple(labels), offset + 1
        if size > 63 or len(labels) >= LABELS_MAX or offset + 1 + size > len(query):
            raise MalformedQuery
        labels.append(query[offset + 1 : offset + 1 + size].decode("latin-1").lower())
        offset += 1 + size
    raise MalformedQuery
