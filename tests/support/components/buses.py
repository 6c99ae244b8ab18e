"""Buses for tests, so that one suite runs over memory, a Unix socket, and CURVE, with a small test protocol."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from swarmbus.kit.bus.api import Address, Caller, Context, Limits, Listener, LocalAddress, RemoteAddress, ResultCallback
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.bus.zmq_listener import ZmqListener
from swarmbus.kit.errors import InvalidArgument, NotFound, Problem
from swarmbus.kit.messages.method import INSIDE, MANAGER, MANAGERS, NODES, OPEN, WORKER, Call, Cast, Feed, Owner
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.pki import CLUSTER, Authority

KINDS = ("memory-local", "memory-remote", "zmq-local", "zmq-remote")


class Word(Value, frozen=True, kw_only=True):
    """A test message."""

    text: str = ""
    number: int = 0
    data: bytes = b""


class Words(Value, frozen=True, kw_only=True):
    """A list of any length."""

    about: str = ""
    words: tuple[Word, ...] = ()
    others: tuple[str, ...] = ()


ECHO = Call(name="test.echo", request=Word, reply=Word, owner=Owner.AGENT, roles=NODES, idempotent=True)
SECRET = Call(name="test.secret", request=Word, reply=Word, owner=Owner.AGENT, roles=MANAGERS)
HIDDEN = Call(name="test.hidden", request=Word, reply=Word, owner=Owner.AGENT, roles=INSIDE)
JOIN = Call(name="test.join", request=Word, reply=Word, owner=Owner.AGENT, roles=OPEN)
SLOW = Call(name="test.slow", request=Word, reply=Word, owner=Owner.AGENT, roles=OPEN)
SECRET_SLOW = Call(name="test.secret_slow", request=Word, reply=Word, owner=Owner.AGENT, roles=MANAGERS)
PROMPT = Call(name="test.prompt", request=Word, reply=Word, owner=Owner.AGENT, roles=NODES)
FAIL = Call(name="test.fail", request=Word, reply=Word, owner=Owner.AGENT, roles=NODES)
LIST = Call(name="test.list", request=Word, reply=Words, owner=Owner.AGENT, roles=NODES, idempotent=True, in_parts=True)
WHOLE = Call(
    name="test.whole", request=Word, reply=Words, owner=Owner.AGENT, roles=NODES, idempotent=True, in_parts=True
)
OLD = Call(name="test.old", request=Word, reply=Words, owner=Owner.AGENT, roles=NODES, idempotent=True)
"""Behaves like a method of an older release, whose response is never split into parts."""
UNKNOWN = Call(name="test.unknown", request=Word, reply=Word, owner=Owner.AGENT, roles=NODES)
COUNT = Feed(name="test.count", request=Word, item=Word, owner=Owner.AGENT, roles=NODES)
NOTIFY = Cast(name="test.tell", message=Word, owner=Owner.AGENT, roles=NODES)


@dataclass
class Handlers:
    """The handlers of the test protocol, and a record of their calls."""

    cancelled: int = 0
    produced: int = 0
    feeds_closed: int = 0
    slow: int = 0
    notified: list[int] = field(default_factory=list)
    contexts: list[Context] = field(default_factory=list)
    released: asyncio.Event = field(default_factory=asyncio.Event)
    later: list[Callable[[], None]] = field(default_factory=list)
    """Deferred responses to ``prompt`` calls."""

    def table(self, *, trusted: bool = False) -> Table:
        """Return the handler table."""
        table = Table(trusted=trusted)
        for method in (ECHO, SECRET, HIDDEN, JOIN):
            table.on_call(method, self.echo)
        table.on_call(SLOW, self.wait)
        table.on_call(SECRET_SLOW, self.wait)
        table.on_call(FAIL, self.fail)
        table.on_prompt_call(PROMPT, self.prompt)
        table.on_feed(COUNT, self.count)
        table.on_cast(NOTIFY, self.notify)
        table.on_list(LIST, self.list)
        table.on_call(WHOLE, self.whole)
        table.on_call(OLD, self.whole)
        return table

    async def echo(self, context: Context, request: Word) -> Word:
        """Return the request."""
        self.contexts.append(context)
        return request

    async def wait(self, context: Context, request: Word) -> Word:
        """Return the request once ``released`` is set."""
        self.slow += 1
        try:
            await self.released.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return request

    def prompt(self, context: Context, request: Word, respond: ResultCallback[Word]) -> None:
        """Respond immediately, respond later, or fail, depending on the request's text."""
        match request.text:
            case "later":
                self.later.append(partial(respond, request))
            case "raise":
                raise NotFound("no such word")
            case "fail":
                respond(NotFound("no such word"))
            case "large":
                respond(Word(data=request.data * 2))
            case "bug":
                raise ValueError("a secret detail")
            case _:
                respond(request)

    async def fail(self, context: Context, request: Word) -> Word:
        """Fail in the way that the request specifies."""
        match request.text:
            case "not-found":
                raise NotFound("no such word")
            case "large":
                return Word(data=request.data * 2)
            case "problems":
                raise InvalidArgument.of(tuple(Problem(path=f"p{n}", reason="x" * 1000) for n in range(request.number)))
            case "cancelled":
                raise asyncio.CancelledError
            case "assert":
                raise AssertionError("broken on purpose")
            case _:
                raise ValueError("a secret detail")

    async def count(self, context: Context, request: Word) -> AsyncIterator[Word]:
        """Yield ``number`` items with the request's data, and then fail if the request's text specifies it."""
        try:
            for number in range(request.number):
                self.produced += 1
                yield Word(number=number, data=request.data)
            if request.text == "not-found":
                raise NotFound("no more words")
            if request.text == "wait":
                await self.released.wait()
        finally:
            self.feeds_closed += 1

    async def list(self, context: Context, request: Word) -> AsyncIterator[Words]:
        """Yield ``number`` items in batches, and then behave as the request's text specifies."""
        try:
            yield Words(about="words")
            for first in range(0, request.number, 100):
                self.produced += 1
                if request.text == "slowly":
                    await asyncio.sleep(0.05)
                numbers = range(first, min(first + 100, request.number))
                yield Words(about="words", words=tuple(Word(number=number, data=request.data) for number in numbers))
            yield Words(about="words", others=("one", "two"))
            if request.text == "not-found":
                raise NotFound("no more words")
        finally:
            self.feeds_closed += 1

    async def whole(self, context: Context, request: Word) -> Words:
        """Return the same items as ``list``, in a single response."""
        self.contexts.append(context)
        if request.text == "problems":
            raise InvalidArgument.at("text", "is wrong")
        items = tuple(Word(number=number, data=request.data) for number in range(request.number))
        return Words(about="words", words=items, others=("one", "two"))

    def notify(self, context: Context, message: Word) -> None:
        """Record the message's number."""
        self.notified.append(message.number)


@dataclass
class Line:
    """A listener that serves the test protocol, and a connection to it."""

    handlers: Handlers
    listener: Listener
    connection: Connection
    address: Address
    server: ZmqBus | MemoryBus
    client: ZmqBus | MemoryBus
    network: MemoryNetwork | None = None


@asynccontextmanager
async def line(kind: str, directory: Path, limits: Limits | None = None, role: str = WORKER) -> AsyncIterator[Line]:
    """Open a listener and a connection of the given kind, and close them on exit."""
    medium, _, transport = kind.partition("-")
    limits = limits or Limits()
    network = MemoryNetwork()
    server: ZmqBus | MemoryBus
    client: ZmqBus | MemoryBus
    certificate = b""
    if medium == "memory":
        me = Caller(node_id="manager-1", role=MANAGER, cluster_id=CLUSTER, public_key=b"m" * 32)
        you = Caller(node_id="node-1", role=role, cluster_id=CLUSTER, public_key=b"w" * 32)
        server = MemoryBus(network, me, limits=limits, host="one" if transport == "remote" else "")
        client = MemoryBus(network, you, limits=limits, process="tester", host="two" if transport == "remote" else "")
    else:
        authority = Authority()
        manager = authority.manager()
        certificate = manager.certificate
        server = ZmqBus(manager, clock=SystemClock(), limits=limits, process="server")
        node = authority.identity("node-1", role)
        client = ZmqBus(node, clock=SystemClock(), limits=limits, process="tester")
    handlers = Handlers()
    address: Address
    try:
        if transport == "local":
            address = LocalAddress(path=str(directory / "test.sock"))
            listener: Listener = await server.listen_local(address.path, handlers.table(trusted=True))
        else:
            listener = await server.listen_remote("127.0.0.1", 0, handlers.table())
            host, port = parse_address(listener.endpoint)
            address = RemoteAddress(host=host, port=port, certificate=certificate)
        connection = await client.dial(address)
        yield Line(handlers, listener, connection, address, server, client, network)
    finally:
        await client.close()
        await server.close()


def count_connections(listener: ZmqListener) -> int:
    """Return the number of connections, including those that haven't sent HELLO yet."""
    return len(listener._pending) + max(len(listener._peers), len(listener._by_descriptor))
