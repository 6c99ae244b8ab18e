"""The script that tests the connections between a new host and the nodes. It is sent with ``remote_install.py``.

One host listens on the ports of its future node, and other hosts connect to them. The listener responds with a random
token, so that another host with the same private address doesn't pass for it.

Invariant: the listeners close when the ssh session ends, or after ``LISTEN_MAX_S``.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from swarmbus.operations.provision.remote_install import (
    CONNECT_TIMEOUT_S,
    handle_stdin_request,
    read_firewall_report,
)

LISTEN_MAX_S = 600.0
UDP_ATTEMPTS = 5
PARALLELISM = 128
REFUSED = "connection refused"
OTHER_HOST = "another host or program responds"


def find_source_address(host: str) -> str:
    """Return this host's address on the route to another one, or an empty string. Sends no packets."""
    with suppress(OSError, UnicodeError):
        family, kind, _, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    return ""


def listen(request: dict[str, Any]) -> dict[str, Any]:
    """Listen on the requested ports that are free, and report those that are in use."""
    source, token = find_source_address(request["manager"]), request["token"].encode()
    host = "::" if ":" in source and request["host"] == "0.0.0.0" else request["host"]  # noqa: S104 - the node's own address
    opened, in_use = [], []
    for port, protocol in request["ports"]:
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        try:
            listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, protocol == "tcp")
            listener.bind((host, port))
            if protocol == "tcp":
                listener.listen()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                in_use += [[port, protocol]]
            continue
        opened.append([port, protocol])
        threading.Thread(target=serve, args=(listener, token), daemon=True).start()
    return {"address": source, "opened": opened, "in_use": in_use, "firewall": read_firewall_report()}


def serve(listener: socket.socket, token: bytes) -> None:
    clients: list[socket.socket] = []
    while len(clients) < PARALLELISM:
        with suppress(OSError):
            if listener.type == socket.SOCK_DGRAM:
                data, sender = listener.recvfrom(len(token))
                if data == token:
                    listener.sendto(token, sender)
            else:
                # Let the client close first, so that no connection lingers on the node's port.
                clients.append(listener.accept()[0])
                clients[-1].sendall(token)


def connect(request: dict[str, Any]) -> dict[str, Any]:
    """Report the error for each target, and whether this host has the address ``own``."""
    with ThreadPoolExecutor(PARALLELISM) as pool:
        errors = list(pool.map(lambda target: probe_port(*target), request["targets"]))
    return {"errors": errors, "has_address": find_source_address(request["own"]) == request["own"]}


def probe_port(host: str, port: int, protocol: str, token: str) -> str:
    """Return the reason that a port is unreachable, or an empty string. Without a token, any TCP listener will do."""
    try:
        if protocol == "udp":
            response = exchange_datagram(host, port, token.encode())
        else:
            with socket.create_connection((host, port), timeout=CONNECT_TIMEOUT_S) as connection:
                response = connection.recv(len(token)) if token else b""
    except ConnectionRefusedError:
        return REFUSED
    except OSError as error:
        return (error.strerror or "no response").lower()
    return "" if response == token.encode() else OTHER_HOST


def exchange_datagram(host: str, port: int, data: bytes) -> bytes:
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    # Leave the socket unconnected, because a host with several addresses may respond from another one.
    with socket.socket(family, kind) as probe:
        for _ in range(UDP_ATTEMPTS):
            probe.sendto(data, address)
            if select.select([probe], [], [], CONNECT_TIMEOUT_S / UDP_ATTEMPTS)[0]:
                return probe.recv(len(data))
    raise TimeoutError


if __name__ == "__main__":
    handle_stdin_request({"connect": connect, "listen": listen})
    sys.stdout.flush()
    select.select([sys.stdin], [], [], LISTEN_MAX_S)
    os._exit(0)
