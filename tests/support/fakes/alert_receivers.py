"""Alert receivers on loopback: an HTTP server, and an SMTP server that behaves like public ones."""

from __future__ import annotations

import asyncio
import base64
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import NamedTuple

from tests.support.running import abort_server
from tests.support.waiting import eventually


class ReceivedRequest(NamedTuple):
    path: str
    headers: dict[str, str]
    """Keyed by lowercase name."""
    body: bytes
    method: str


class HttpReceiver:
    def __init__(self) -> None:
        self.port = 0
        self.requests: list[ReceivedRequest] = []
        self.status = "200 OK"
        self.response_body = "ok"
        self.is_silent = False
        self.body_bytes_max = 1 << 30
        """Larger requests get status 400."""
        self.responds = asyncio.Event()
        """While this is clear, new requests wait for their response."""
        self.responds.set()
        self.open: set[asyncio.StreamWriter] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open.add(writer)
        with suppress(ConnectionError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
            headers = {
                name.lower(): value.strip()
                for name, _, value in (connection.partition(":") for connection in head[1:-2])
            }
            body = await reader.readexactly(int(headers.get("content-length", 0)))
            self.requests.append(ReceivedRequest(head[0].split()[1], headers, body, head[0].split()[0]))
            if self.is_silent:
                await reader.read()
            else:
                await self.responds.wait()
                body_bytes = self.response_body.encode()
                status = self.status if len(body) <= self.body_bytes_max else "400 Bad Request"
                writer.write(f"HTTP/1.1 {status}\r\nContent-Length: {len(body_bytes)}\r\n\r\n".encode() + body_bytes)
                await writer.drain()
        writer.close()
        self.open.discard(writer)


@asynccontextmanager
async def http_receiver(tls: ssl.SSLContext | None = None) -> AsyncIterator[HttpReceiver]:
    receiver = HttpReceiver()
    server = await asyncio.start_server(receiver.serve, "127.0.0.1", 0, ssl=tls)
    receiver.port = server.sockets[0].getsockname()[1]
    try:
        yield receiver
    finally:
        await abort_server(server)
        await eventually(lambda: not receiver.open)


@asynccontextmanager
async def http_proxy(target_port: int, status: str = "200 OK") -> AsyncIterator[tuple[int, list[str]]]:
    """Run a proxy that connects every tunnel to one loopback port. Yield its port and the request heads that it got."""
    heads: list[str] = []
    writers: set[asyncio.StreamWriter] = set()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.add(writer)
        heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(f"HTTP/1.1 {status}\r\n\r\n".encode())
        if status.startswith("200"):
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", target_port)
            await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer))
        writer.close()
        writers.discard(writer)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1], heads
    finally:
        server.close()
        await eventually(lambda: not writers)


class MailServer:
    """An SMTP server that handles one client at a time in its own thread."""

    def __init__(self, tls: ssl.SSLContext | None, *, is_tls_from_the_start: bool, rejection: str) -> None:
        self._tls = tls
        self._is_tls_first = is_tls_from_the_start
        self._rejection = rejection
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.messages: list[str] = []
        self.logins: list[tuple[str, str]] = []
        self._thread = threading.Thread(target=self._serve, name="mail server")
        self._thread.start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            with connection, suppress(OSError, ssl.SSLError):
                self._handle_connection(connection)

    def _handle_connection(self, connection: socket.socket) -> None:
        is_encrypted = self._is_tls_first
        if is_encrypted:
            assert self._tls is not None
            connection = self._tls.wrap_socket(connection, server_side=True)
        connection.sendall(b"220 mail.test\r\n")
        while True:
            with connection.makefile("rb") as commands:
                starts_tls = self._handle_commands(connection, commands, is_encrypted=is_encrypted)
            if not starts_tls:
                connection.close()
                return
            assert self._tls is not None
            connection, is_encrypted = self._tls.wrap_socket(connection, server_side=True), True

    def _handle_commands(self, connection: socket.socket, commands: Iterator[bytes], *, is_encrypted: bool) -> bool:
        """Respond to commands until the client quits. Returns True if the client requests STARTTLS."""
        for command_line in commands:
            verb, _, rest = command_line.decode(errors="replace").strip().partition(" ")
            reply = "250 ok"
            match verb.upper():
                case "EHLO":
                    offers = [
                        "250-mail.test",
                        *(["250-STARTTLS"] if self._tls and not is_encrypted else []),
                        "250 AUTH PLAIN",
                    ]
                    reply = "\r\n".join(offers)
                case "STARTTLS":
                    connection.sendall(b"220 go on\r\n")
                    return True
                case "AUTH":
                    _, user, password = base64.b64decode(rest.partition(" ")[2]).decode().split("\0")
                    self.logins.append((user, password))
                    reply = "235 welcome"
                case "RCPT" if self._rejection and "accepted@" not in rest:
                    reply = self._rejection
                case "DATA":
                    connection.sendall(b"354 go on\r\n")
                    letter = []
                    for each in commands:
                        if each == b".\r\n":
                            break
                        letter.append(each.decode())
                    self.messages.append("".join(letter))
                case "QUIT":
                    connection.sendall(b"221 bye\r\n")
                    return False
                case _:
                    pass
            connection.sendall(f"{reply}\r\n".encode())
        return False


@contextmanager
def mail_server(
    tls: ssl.SSLContext | None = None, *, is_tls_from_the_start: bool = False, rejection: str = ""
) -> Iterator[MailServer]:
    server = MailServer(tls, is_tls_from_the_start=is_tls_from_the_start, rejection=rejection)
    try:
        yield server
    finally:
        server.close()
