"""The async client of the control API. ``BlockingClient`` offers the same calls without asyncio."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING, Self

from swarmbus.client.api_part import ApiPart, import_attribute
from swarmbus.client.connection import ControlConnection, WithoutLeader
from swarmbus.client.socket import control_socket
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.errors import NotFound
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages import control
from swarmbus.kit.messages.idempotency import Order, OutcomeReply
from swarmbus.kit.messages.method import USER, Call, Empty, Reply, Request
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock, SystemClock
from swarmbus.kit.runtime.ids import IdSource, SystemIds

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType

    from swarmbus.client.backups import Backups
    from swarmbus.client.clusters import Clusters
    from swarmbus.client.extensions import Extensions, Resources
    from swarmbus.client.images import Images
    from swarmbus.client.issues import Issues
    from swarmbus.client.networks import Networks
    from swarmbus.client.nodes import Nodes
    from swarmbus.client.operations import Operations
    from swarmbus.client.quotas import Quotas
    from swarmbus.client.registries import Registries
    from swarmbus.client.releases import Releases
    from swarmbus.client.remote_api import RemoteApi
    from swarmbus.client.secrets_configs import Configs, Secrets
    from swarmbus.client.services import Services
    from swarmbus.client.sessions import Sessions
    from swarmbus.client.task_exec import Exec
    from swarmbus.client.tasks import Tasks
    from swarmbus.client.users import Users
    from swarmbus.client.volumes import Volumes
    from swarmbus.client.watch import ObjectChange, Watcher
    from swarmbus.features.alerts.client import Alerts
    from swarmbus.kit.messages import diagnosis
    from swarmbus.kit.messages import rebalance as moves
    from swarmbus.kit.messages.logs import LogBatch, LogLine
    from swarmbus.kit.messages.routes import IngressStatus
    from swarmbus.kit.model.ids import ServiceId

TIMEOUT_S = 10.0
"""The default time limit for a call, including retries. Longer than any leader election."""
_MODULES = {
    "secrets": "secrets_configs",
    "configs": "secrets_configs",
    "resources": "extensions",
    "exec": "task_exec",
}
"""Maps an API attribute of ``Client`` to its module, for the APIs where the two names differ."""


def _load_api_class(attribute: str) -> Callable[[ControlConnection], object]:
    path = f"swarmbus.client.{_MODULES.get(attribute, attribute)}:{attribute.capitalize()}"
    for part in load_parts(ApiPart):
        path = part.client_attributes.get(attribute, path)
    found: Callable[[ControlConnection], object] = import_attribute(path)
    return found


class Client:
    """Connects to a cluster through a node's control socket, or remotely with a user's credential.

    ``socket`` is the path of the socket or the credential file. It defaults to ``$SWARM_SOCKET``, and then to the
    well-known socket of this user's first node.

    ``timeout_s`` limits each call, including retries. Calls that are safe to retry are retried until the timeout, which
    hides leader changes. A failed call raises a ``SwarmError``. A ``ref`` is an ID, an exact name, or an unambiguous ID
    prefix.

        >>> async with Client() as swarm:  # doctest: +SKIP
        ...     command = ["python3", "-m", "http.server", "{{.Task.Port}}"]
        ...     web = await swarm.services.create(service_spec("web", command=command))
        ...     await swarm.services.wait(web.id, timeout_s=60)
        ...     for task in await swarm.services.tasks("web"):
        ...         print(task.slot, task.status.state.name)
    """

    backups: Backups
    clusters: Clusters
    nodes: Nodes
    services: Services
    tasks: Tasks
    secrets: Secrets
    configs: Configs
    images: Images
    registries: Registries
    exec: Exec
    volumes: Volumes
    networks: Networks
    issues: Issues
    alerts: Alerts
    extensions: Extensions
    resources: Resources
    users: Users
    sessions: Sessions
    quotas: Quotas
    releases: Releases
    operations: Operations

    def __init__(
        self,
        socket: str | Path | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        bus: Bus | None = None,
        clock: Clock | None = None,
        ids: IdSource | None = None,
        without_leader: WithoutLeader | None = None,
    ) -> None:
        clock, address = clock or SystemClock(), control_socket(socket)
        remote = _create_remote_api(address, clock) if os.path.isfile(address) else None
        self._own_bus = bus is None
        self._bus = _create_zmq_bus("client" if remote is None else USER) if bus is None else bus
        self._connection = ControlConnection(
            self._bus,
            address,
            timeout_s=timeout_s,
            clock=clock,
            ids=ids or SystemIds(),
            without_leader=without_leader,
            remote=remote,
        )

    if not TYPE_CHECKING:  # Hide __getattr__ from type checkers, so that they use the annotations above.

        def __getattr__(self, attribute: str) -> object:
            """Import each API on first use, so that applications that use only a few start faster."""
            if attribute not in Client.__annotations__:
                raise AttributeError(f"'Client' object has no attribute {attribute!r}", name=attribute, obj=self)
            part = _load_api_class(attribute)(self._connection)
            setattr(self, attribute, part)
            return part

    @property
    def socket(self) -> str:
        """The path of the control socket."""
        return self._connection.socket

    @property
    def remote(self) -> RemoteApi | None:
        """The connection to a remote cluster, or None if the client uses a control socket."""
        return self._connection.remote

    async def __aenter__(self) -> Self:
        try:
            await self._connection.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        await self._connection.close()
        if self._own_bus:
            await self._bus.close()

    async def version(self) -> control.VersionReply:
        """Return the version, protocol, and node ID of the node that serves the request."""
        return await self._connection.call(control.VERSION, Empty())

    async def whoami(self) -> control.CallerInfo:
        """Return this client's identity and permissions."""
        return await self._connection.call(control.WHOAMI, Empty())

    async def why(self, ref: str, *, stale: bool = False) -> diagnosis.WhyReply:
        """Explain why a service, stack, task, or node isn't in its desired state. Without findings, it has converged.

        >>> for finding in (await swarm.why("web")).findings:  # doctest: +SKIP
        ...     print(finding.about, "waits for", finding.waits_for)
        """
        from swarmbus.kit.messages import diagnosis  # noqa: PLC0415 - slow to import

        return await self._connection.call(diagnosis.WHY, diagnosis.WhyRequest(ref=ref, stale=stale))

    async def last_log_lines(self, task: str, lines: int = 3) -> tuple[str, ...]:
        """Return a task's last log lines, or an empty tuple if its node doesn't respond quickly."""
        from swarmbus.client import failure_details  # noqa: PLC0415 - slow to import

        return await failure_details.last_log_lines(self._connection, task, lines)

    async def rebalance(self, *services: str, plan: bool = True, parallelism: int = 0) -> moves.RebalanceReply:
        """Return the task moves that would balance the nodes. With ``plan=False``, start up to ``parallelism`` of
        them.

        >>> for move in (await swarm.rebalance("web")).moves:  # doctest: +SKIP
        ...     print(move.service_name, move.slot, move.source_name, "->", move.target_name)
        """
        from swarmbus.kit.messages import rebalance as moves  # noqa: PLC0415 - slow to import

        request = moves.RebalanceRequest(services=services, plan=plan, at_once=parallelism)
        return await self._connection.call(moves.REBALANCE, request)

    async def history(self, ref: str, *, related: bool = False, limit: int = 200) -> diagnosis.HistoryReply:
        """Return an object's retained change history. ``related`` includes the tasks of a service or node."""
        from swarmbus.kit.messages import diagnosis  # noqa: PLC0415 - slow to import

        return await self._connection.call(
            diagnosis.HISTORY, diagnosis.HistoryRequest(ref=ref, related=related, most=limit)
        )

    async def watch(
        self,
        *,
        tables: Iterable[str] = (),
        services: Iterable[str] = (),
        version: int = 0,
        since: float = 0.0,
        follow: bool = True,
        with_old: bool = False,
    ) -> AsyncGenerator[ObjectChange]:
        """Yield object changes in order and without gaps, starting now, after ``version``, or at ``since`` (Unix time).

        With ``follow``, the stream continues until you close it. Otherwise, it stops after past changes. ``with_old``
        includes each object's previous state. ``tables`` can contain node, service, task, cluster, secret, config,
        network, volume, extension, resource, and spec; empty means all.

        >>> async for change in swarm.watch(tables=["task"]):  # doctest: +SKIP
        ...     print(change.action, change.object.id)
        """
        from swarmbus.client import watch as feed  # noqa: PLC0415 - slow to import

        service_ids = tuple([(await self.services.get(ref)).id for ref in services])
        request = control.WatchObjects(
            tables=tuple(tables),
            service_ids=service_ids,
            version=version,
            since=since,
            follow=follow,
            with_old=with_old,
        )
        changes = feed.watch(self._connection, request)
        async with aclosing(changes):
            async for change in changes:
                yield change

    async def logs(
        self,
        *,
        services: Iterable[str] = (),
        tasks: Iterable[str] = (),
        nodes: Iterable[str] = (),
        follow: bool = False,
        tail: int = -1,
        since: float = 0.0,
        streams: Iterable[LogStream] = (),
        grep: str = "",
        include_removed: bool = False,
    ) -> AsyncGenerator[LogLine]:
        """Yield the log lines of the given services, tasks, and nodes. With ``follow``, continue until closed.

        ``tail`` is the number of most recent lines per task (-1 for all), and ``since`` is a Unix time. ``grep`` is a
        regular expression that the nodes apply before ``tail``.

        ``include_removed`` adds the logs that nodes retain from removed tasks, of which ``tail`` guarantees only the most
        recent lines overall. ``services`` can then also have the name or full ID of a removed service, or the full ID of
        a removed task.

        >>> async for line in swarm.logs(services=["web"], tail=10):  # doctest: +SKIP
        ...     print(line.slot, line.data.decode(errors="replace"))
        """
        batches = self.log_batches(
            services=services,
            tasks=tasks,
            nodes=nodes,
            follow=follow,
            tail=tail,
            since=since,
            streams=streams,
            grep=grep,
            include_removed=include_removed,
        )
        async with aclosing(batches):
            async for batch in batches:
                for line in batch.lines:
                    yield line

    async def log_batches(
        self,
        *,
        services: Iterable[str] = (),
        tasks: Iterable[str] = (),
        nodes: Iterable[str] = (),
        follow: bool = False,
        tail: int = -1,
        since: float = 0.0,
        streams: Iterable[LogStream] = (),
        grep: str = "",
        include_removed: bool = False,
        requests: bool = False,
    ) -> AsyncGenerator[LogBatch]:
        """Yield batches of log lines as they arrive. ``missing`` lists the nodes that didn't respond.

        With ``requests``, the lines are the services' HTTP requests, which gateways record from now on for an hour.
        """
        from swarmbus.client import log_lines  # noqa: PLC0415 - slow to import
        from swarmbus.kit.messages import logs  # noqa: PLC0415 - slow to import

        service_ids: list[ServiceId] = []
        unknown: dict[str, NotFound] = {}
        for ref in services:
            try:
                service_ids.append((await self.services.get(ref)).id)
            except NotFound as error:
                if not include_removed:
                    raise
                unknown[ref] = error
        selector = logs.LogSelector(
            service_ids=tuple(service_ids),
            task_ids=tuple([(await self.tasks.get(ref)).task.id for ref in tasks]),
            node_ids=tuple([(await self.nodes.get(ref)).id for ref in nodes]),
            include_removed=include_removed,
            removed_refs=tuple(unknown),
        )
        options = logs.LogOptions(
            streams=tuple(streams),
            follow=follow and not (unknown and not (selector.service_ids or selector.task_ids or selector.node_ids)),
            tail=-1 if grep and tail else tail,
            since=since,
            grep=grep,
            grep_tail=tail if grep else -1,
            requests=requests,
        )
        request = logs.SubscribeLogs(selector=selector, options=options)
        if unknown and options.follow:
            # Check the unknown service and task names with a separate request first. A stream that follows logs never
            # finishes, so it can't report that a name has no logs.
            check = logs.SubscribeLogs(
                selector=logs.LogSelector(include_removed=True, removed_refs=tuple(unknown)),
                options=logs.LogOptions(tail=0),
            )
            async for _ in log_lines.read_logs(self._connection, check, unknown):
                pass
        batches = log_lines.read_logs(self._connection, request, unknown)
        async with aclosing(batches):
            async for batch in batches:
                yield batch


def watch_transactions(client: Client, request: control.WatchObjects) -> AsyncGenerator[control.ObjectEvents]:
    """Yield object changes, grouped by store transaction.

    The first item is empty. It signals that the watch is established, and that no later change is missed.
    """
    from swarmbus.client import watch as feed  # noqa: PLC0415 - slow to import

    return feed.watch_transactions(client._connection, request)


def watcher(client: Client, *, tables: Iterable[str] = ()) -> Watcher:
    """Return a watcher for changes to the given tables.

    The watcher first yields OPENED. From then on it delivers every change. If it yields OPENED again, changes may have
    been missed.
    """
    from swarmbus.client import watch as feed  # noqa: PLC0415 - slow to import

    return feed.Watcher(client._connection, control.WatchObjects(tables=tuple(tables)))


def _create_zmq_bus(process: str) -> Bus:
    from swarmbus.kit.bus.zmq import ZmqBus  # noqa: PLC0415 - delays loading libzmq until a connection needs it

    return ZmqBus(clock=SystemClock(), process=process)


def _create_remote_api(file: str, clock: Clock) -> RemoteApi:
    from swarmbus.client.remote_api import RemoteApi  # noqa: PLC0415 - imports cryptography, which is slow

    return RemoteApi(file, clock)


async def fetch_gateway_status(client: Client) -> IngressStatus:
    """Return the status of the gateway on the node that the client is connected to."""
    from swarmbus.kit.messages import routes  # noqa: PLC0415 - few commands need these messages

    return await client._connection.call(routes.STATUS, Empty())


async def call_method(client: Client, method: Call[Request, Reply], request: Request) -> Reply:
    """Call a feature's method that has no public API."""
    return await client._connection.call(method, request)


async def send_order[OrderT: Order, ReplyT: Value](
    client: Client, method: Call[OrderT, ReplyT], request: OrderT
) -> ReplyT | OutcomeReply:
    """Apply a write that has no public API exactly once. An ``OutcomeReply`` replaces a reply that was lost."""
    return await client._connection.order(method, request)
