"""Terminates TLS for a client of a published port, and provides a plaintext stream to the TCP and HTTP proxies.

Invariants:

- The certificate's private key is never written to disk.
- A call that would block raises BlockingIOError and must be repeated with the same bytes.
"""

from __future__ import annotations

import fcntl
import os
import socket
import ssl
import termios
from abc import ABC, abstractmethod

from swarmbus.kit import portable

RECORD_BYTES_MAX = 1 << 14
_ZERO_INT = bytes(4)
_queued_bytes = bytearray(4)
"""Receives the result of FIONREAD. ``fcntl.ioctl`` is slower with an immutable argument."""
ALPN_PROTOCOLS = ["http/1.1", "h2", "postgresql", "mqtt", "amqp", "imap", "pop3", "ftp", "xmpp-client", "dot", "irc"]
"""The ALPN protocols that a non-HTTP port accepts. Some clients, such as gRPC, require their protocol to be negotiated.

If a client offers several, the first match in this list is selected. The list starts with the protocols that a service
without its own TLS is most likely to support.
"""


def create_server_tls_context(pem: str, *, for_http: bool, http2: bool = False) -> ssl.SSLContext:
    """Return a server context for a PEM certificate chain and key. Raises ssl.SSLError if they are invalid."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["h2"] * http2 + ["http/1.1"] if for_http else ALPN_PROTOCOLS)
    memory = portable.memfd_create("certificate")
    try:
        os.write(memory, pem.encode())
        context.load_cert_chain(f"/proc/self/fd/{memory}", password=_empty_password_callback)
    finally:
        os.close(memory)
    return context


def _empty_password_callback() -> str:
    """Return an empty password, so that OpenSSL doesn't prompt for one on the terminal."""
    return ""


class TlsSocket(ABC):
    """Base class that gives a nonblocking TLS socket the interface of a plain socket."""

    def __init__(self, sock: ssl.SSLSocket) -> None:
        self._sock = sock
        self._fd = sock.fileno()
        self._unread = b""
        """Decrypted data that ``recv`` hasn't returned yet."""
        self.is_leaving = False
        """Whether the peer is a gateway whose node is stopping."""

    @abstractmethod
    def recv(self, size: int) -> bytes:
        """Read up to ``size`` bytes from one TLS record. Return empty bytes at EOF."""

    def recv_into(self, buffer: bytearray | memoryview) -> int:
        data = self.recv(min(len(buffer), RECORD_BYTES_MAX))
        buffer[: len(data)] = data
        return len(data)

    def has_unread_data(self) -> bool:
        """Return whether more data has arrived. This costs less than a failed read, which raises two exceptions.

        The result is valid only after a read with a size that fits a whole TLS record.
        """
        fcntl.ioctl(self._fd, termios.FIONREAD, _queued_bytes)
        return _queued_bytes != _ZERO_INT or self._unread != b""

    def handshake(self) -> None:
        """Continue the handshake. Raises BlockingIOError until it is complete, and OSError if it fails."""
        try:
            self._sock.do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes:
        return self._sock.getsockopt(level, option, size)

    def getsockname(self) -> tuple[str, int]:
        host, port = self._sock.getsockname()[:2]
        return host, port

    def fileno(self) -> int:
        return self._sock.fileno()


class TlsStream(TlsSocket):
    """A TLS connection to a client, with the interface of a plain socket."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        """Take ownership of the socket. Raises OSError if it is already disconnected."""
        super().__init__(context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False))
        self._sent_close_notify = False
        self._tls_closed = False
        """Whether both sides have sent close_notify, so any further data isn't TLS."""

    @property
    def alpn_protocol(self) -> str | None:
        return self._sock.selected_alpn_protocol()

    def recv(self, size: int) -> bytes:
        if self._tls_closed:
            return b""
        try:
            return self._sock.read(size)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def send(self, data: memoryview | bytes) -> int:
        try:
            return self._sock.write(data)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def shutdown(self, how: int) -> None:
        """Send close_notify. As TLS allows, data that the client sends afterward may be lost."""
        assert how == socket.SHUT_WR, "only half-close is supported"
        if self._sent_close_notify:
            return
        try:
            self._sock.unwrap()
            self._tls_closed = True
        except ssl.SSLWantWriteError:
            raise BlockingIOError from None
        except ssl.SSLError:
            pass  # Our close_notify was sent. Don't wait for the client to send its own.
        self._sent_close_notify = True

    def setsockopt(self, level: int, option: int, value: bytes) -> None:
        """Set a socket option. SO_LINGER requests a reset on close, so close_notify is then skipped."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER):
            self._sent_close_notify = True
        self._sock.setsockopt(level, option, value)

    def close(self) -> None:
        """Close the connection, after sending close_notify if that is possible without blocking."""
        try:
            self.shutdown(socket.SHUT_WR)
        except OSError, ValueError:
            self._sent_close_notify = True
        self._sock.close()
