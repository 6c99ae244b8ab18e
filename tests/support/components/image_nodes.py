"""Image servers of several nodes on loopback, with stub gateways between them."""

from __future__ import annotations

import hashlib
import itertools
import socket
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from random import Random
from socketserver import BaseRequestHandler, BaseServer, ThreadingTCPServer
from typing import Self

from swarmbus.addons.images.peer_downloads import PeerBlobDownloader
from swarmbus.addons.images.server import ImageServer
from swarmbus.addons.images.store import BlobStore
from swarmbus.features.applications.builders.app_image import BOUNDARY_INTERVAL
from swarmbus.kit.runtime.clock import Clock
from tests.support.waiting import scaled

_READ_BYTES = 1 << 16


class ImageNode:
    """One node's image server, for its engine and for other nodes."""

    def __init__(self, directory: Path, others: int, clock: Clock) -> None:
        self.store = BlobStore(directory)
        self.store.open()
        self.downloads = PeerBlobDownloader(self.store, others, clock, Random(1))
        self.for_engine = ImageServer(0, lambda _: self.downloads, clock, for_nodes=False)
        self.for_nodes = ImageServer(0, lambda _: self.downloads, clock, for_nodes=True)

    def get(self, path: str, headers: Mapping[str, str] = {}) -> tuple[HTTPResponse, bytes]:
        """Send a GET request as an engine does."""
        connection = HTTPConnection("127.0.0.1", self.for_engine.server_port, timeout=scaled(30))
        try:
            connection.request("GET", path, headers=dict(headers))
            response = connection.getresponse()
            return response, response.read()
        finally:
            connection.close()


class Gateway(ThreadingTCPServer):
    """Forwards one node's connections round-robin to all nodes' servers, including its own, as a published port does."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        self.sent: Counter[int] = Counter()
        """The bytes received, by the port of the server that sent them."""
        self._targets: Iterator[int] = iter(())
        self._lock = threading.Lock()

    def set_targets(self, targets: Sequence[int]) -> None:
        self._targets = itertools.cycle(targets)

    def next_target(self) -> int:
        with self._lock:
            return next(self._targets)

    def count(self, target: int, size: int) -> None:
        with self._lock:
            self.sent[target] += size


class _ProxyHandler(BaseRequestHandler):
    server: Gateway

    def handle(self) -> None:
        target = self.server.next_target()
        with suppress(OSError), socket.create_connection(("127.0.0.1", target)) as upstream:
            upload = threading.Thread(target=_copy, args=(self.request, upstream), daemon=True)
            upload.start()
            while data := upstream.recv(_READ_BYTES):
                self.request.sendall(data)
                self.server.count(target, len(data))


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(_READ_BYTES):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


class ImageNodes:
    """A set of nodes that can all reach each other."""

    def __init__(self, directory: Path, count: int, clock: Clock) -> None:
        self._gateways = [Gateway() for _ in range(count)]
        self.nodes = [
            ImageNode(directory / str(number), gateway.server_address[1], clock)
            for number, gateway in enumerate(self._gateways)
        ]
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        ports = [node.for_nodes.server_port for node in self.nodes]
        for number, gateway in enumerate(self._gateways):
            gateway.set_targets(ports[number:] + ports[:number])
            self._stack.enter_context(served(gateway))
        self._server_stacks = [self._stack.enter_context(_serving(node)) for node in self.nodes]
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._stack.close()

    def stop(self, number: int) -> None:
        """Stop a node's servers, so that its ports reject connections."""
        self._server_stacks[number].close()

    def sent(self, number: int) -> int:
        """Return the total number of bytes that a node has sent."""
        return sum(gateway.sent[self.nodes[number].for_nodes.server_port] for gateway in self._gateways)


@contextmanager
def _serving(node: ImageNode) -> Iterator[ExitStack]:
    with ExitStack() as server_stack:
        server_stack.enter_context(served(node.for_engine, node.for_nodes))
        yield server_stack


@contextmanager
def served(*servers: BaseServer) -> Iterator[None]:
    with ExitStack() as stack:
        for server in servers:
            stack.enter_context(server)
            threading.Thread(target=partial(server.serve_forever, 0.01), daemon=True).start()
            stack.callback(server.shutdown)
        yield


def chunk_boundary_names(count: int) -> list[str]:
    """Return file names after which an application's chunk ends, if the chunk is large enough."""
    names = (
        name
        for name in map(str, itertools.count())
        if hashlib.sha256(name.encode()).digest()[0] % BOUNDARY_INTERVAL == 0
    )
    return list(itertools.islice(names, count))
