"""Connects to ``programs/named_task.py`` from a network namespace."""

from __future__ import annotations

import socket
import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple

from tests.support.hosts.own_network import in_network
from tests.support.programs.named_task import MEGABYTE
from tests.support.waiting import scaled, wait_until

DOMAIN = "home.example.org"


class Route(NamedTuple):
    """A client's namespace, the address that it connects to, and the name of the task that must respond."""

    namespace: str
    address: str
    port: int
    name: str
    is_udp: bool = False
    certificate: str = ""
    """The PEM certificate of ``DOMAIN``, for HTTPS."""

    def connect(self, timeout_s: float = 20) -> closing[HTTPConnection]:
        connection = HTTPConnection(self.address, self.port, timeout=scaled(timeout_s))
        connection.auto_open = 0  # A lost connection must fail, and not reopen outside the namespace.
        in_network(self.namespace, connection.connect)
        if self.certificate:
            context = ssl.create_default_context(cadata=self.certificate)
            connection.sock = context.wrap_socket(connection.sock, server_hostname=DOMAIN)
        return closing(connection)

    def request(self, timeout_s: float = 1) -> str:
        """Return the response on a new connection, or a description of the error."""
        try:
            if self.is_udp:
                return self._send_datagram(timeout_s)
            with self.connect(timeout_s) as connection:
                return request_name(connection)
        except (OSError, HTTPException) as error:
            return repr(error)

    def wait_until_served(self, timeout_s: float = 20) -> None:
        wait_until(lambda: self.request() == self.name, lambda: f"{self[:5]}, not {self.request()}", timeout_s)

    def download(self, megabytes: int) -> int:
        """Return the number of megabytes that arrive intact."""
        with self.connect() as connection:
            connection.request("GET", f"/{megabytes}", headers={"Host": DOMAIN})
            response = connection.getresponse()
            return sum(response.read(len(MEGABYTE)) == MEGABYTE for _ in range(megabytes))

    def _send_datagram(self, timeout_s: float) -> str:
        sockets: list[socket.socket] = []
        in_network(self.namespace, lambda: sockets.append(socket.socket(type=socket.SOCK_DGRAM)))
        with sockets[0] as client:
            client.settimeout(scaled(timeout_s))
            client.sendto(bytes(1300), (self.address, self.port))
            return client.recv(65535).decode()


def request_name(connection: HTTPConnection) -> str:
    connection.request("GET", "/", headers={"Host": DOMAIN})
    return connection.getresponse().read().decode()
