"""Parses the TLS ClientHello for the server name (SNI) and the offered protocols (ALPN).

The functions do no I/O and use only the standard library.

Invariant: any input is parsed, rejected with ``InvalidClientHello``, or reported as incomplete (None), in a limited
time.

References: RFC 8446 sections 4.1.2 and 5.1, RFC 6066 section 3, and RFC 7301 section 3.1.
"""

from __future__ import annotations

HELLO_BYTES_MAX = 16_384
"""The size limit for a ClientHello. Legitimate ones are much shorter."""
_HANDSHAKE = 22
_CLIENT_HELLO = 1
_SERVER_NAME = 0
_HOST_NAME = 0
_PROTOCOLS = 16
_RECORD_BYTES_MAX = 16_384


class InvalidClientHello(Exception):
    """The data is not a valid TLS ClientHello."""


def parse_server_name(data: bytes) -> str | None:
    """Return the requested server name, "" if there is none, or None if more data is needed.

    Raises InvalidClientHello for malformed data.
    """
    hello = _reassemble_client_hello(data)
    if hello is None:
        if len(data) >= HELLO_BYTES_MAX:
            raise InvalidClientHello("the TLS ClientHello is too long")
        return None
    try:
        return _parse_sni_extension(_find_extension(hello, _SERVER_NAME))
    except (IndexError, UnicodeDecodeError) as error:
        raise InvalidClientHello(str(error)) from None


def parse_alpn_protocols(data: bytes) -> list[bytes]:
    """Return the offered ALPN protocols, or an empty list if more data is needed. Raises InvalidClientHello."""
    hello = _reassemble_client_hello(data)
    offered: list[bytes] = []
    try:
        names = _ByteReader(_find_extension(hello or b"", _PROTOCOLS))
        names = _ByteReader(b"" if names.is_empty() else names.read_length_prefixed(2))
        while not names.is_empty():
            offered.append(names.read_length_prefixed(1))
    except IndexError as error:
        raise InvalidClientHello(str(error)) from None
    return offered


def _reassemble_client_hello(data: bytes) -> bytes | None:
    """Reassemble the ClientHello body from its records. Return None if it is incomplete."""
    message = b""
    offset = 0
    while offset < len(data):
        head = data[offset : offset + 5]
        if head[0] != _HANDSHAKE or (len(head) > 1 and head[1] != 3):
            raise InvalidClientHello("the data that the client sent is not TLS")
        if len(head) < 5:
            return None
        length = int.from_bytes(head[3:5], "big")
        if not 0 < length <= _RECORD_BYTES_MAX:
            raise InvalidClientHello("invalid record length in the TLS ClientHello")
        message += data[offset + 5 : offset + 5 + length]
        offset += 5 + length
        if message and message[0] != _CLIENT_HELLO:
            raise InvalidClientHello("the first TLS handshake message is not a ClientHello")
        if len(message) >= 4:
            size = int.from_bytes(message[1:4], "big")
            if size > HELLO_BYTES_MAX:
                raise InvalidClientHello("the TLS ClientHello is too long")
            if len(message) >= 4 + size:
                return message[4 : 4 + size]
    return None


class _ByteReader:
    """Reads bytes sequentially. Raises IndexError if there aren't enough."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def is_empty(self) -> bool:
        return self._offset >= len(self._data)

    def read(self, count: int) -> bytes:
        if self._offset + count > len(self._data):
            raise IndexError("the TLS ClientHello is truncated")
        self._offset += count
        return self._data[self._offset - count : self._offset]

    def number(self, width: int) -> int:
        return int.from_bytes(self.read(width), "big")

    def read_length_prefixed(self, width: int) -> bytes:
        """Read a block that is prefixed with a length of ``width`` bytes."""
        return self.read(self.number(width))


def _find_extension(hello: bytes, wanted: int) -> bytes:
    """Return an extension's data, or empty bytes if it is absent. Raises IndexError."""
    reader = _ByteReader(hello)
    if reader.is_empty():
        return b""
    reader.read(2 + 32)  # Skip the version and the random bytes.
    reader.read_length_prefixed(1)  # Skip the session ID.
    reader.read_length_prefixed(2)  # Skip the cipher suites.
    reader.read_length_prefixed(1)  # Skip the compression methods.
    if reader.is_empty():
        return b""
    extensions = _ByteReader(reader.read_length_prefixed(2))
    while not extensions.is_empty():
        kind, content = extensions.number(2), extensions.read_length_prefixed(2)
        if kind == wanted:
            return content
    return b""


def _parse_sni_extension(extension: bytes) -> str:
    names = _ByteReader(extension)
    names = _ByteReader(b"" if names.is_empty() else names.read_length_prefixed(2))
    while not names.is_empty():
        if names.number(1) == _HOST_NAME:
            return names.read_length_prefixed(2).decode("ascii").lower()
        names.read_length_prefixed(2)
    return ""
