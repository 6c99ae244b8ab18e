"""Streaming endpoints: service logs, task logs, and events."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

from aiohttp import web

from swarmbus.client.client import watch_transactions
from swarmbus.client.connection import IN_NAME_OF
from swarmbus.client.watch import ObjectChange, changes_of
from swarmbus.kit.errors import SwarmError, Unauthenticated
from swarmbus.kit.messages.control import WatchObjects
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import BadRequest
from swarmbus.web.core import events, versions
from swarmbus.web.core.filters import Wanted, parse_filters
from swarmbus.web.core.log_frames import MULTIPLEXED, RAW, encode_log_line, encode_stream_error, get_log_details
from swarmbus.web.core.times import parse_time
from swarmbus.web.shell.context import HandlerContext, get_by_ref, parse_bool_query_param, parse_int_query_param

ACCESS_CHECK_S = 2.0
"""Interval for checking that a user with an open stream still has access."""
ANONYMOUS_POOL_SIZE = 128
"""Clients without a token count as one user. The gateway can't limit them, because their requests name no user."""
MULTIPLEXED_SINCE = (1, 42)
LOG = Log("http")


class StreamHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._tasks: set[asyncio.Task[object]] = set()
        self._anonymous = SharedPool("streams without a token", ANONYMOUS_POOL_SIZE)
        self.owner = TaskOwner("http")
        """Owns work that continues after its client disconnects."""

    async def close(self, app: web.Application) -> None:
        """Cancel all streams, which would otherwise stay open indefinitely."""
        for task in tuple(self._tasks):
            task.cancel()
        await self.owner.close()

    @asynccontextmanager
    async def open(self, request: web.Request, response: web.StreamResponse) -> AsyncIterator[None]:
        """Register the current request as an open stream.

        If the stream fails after the response has started, the connection is closed abruptly. It is too late to send an
        error status, and ending the response normally would make it look complete.
        """
        task = asyncio.current_task()
        assert task is not None, "a request is a task"
        self._tasks.add(task)
        watch = self._close_at_local_sign_out if self._context.get_local_session(request) else None
        watch = watch or (self._close_when_access_ends if IN_NAME_OF.get() else None)
        access = None if watch is None else self.owner.spawn("access", watch(request))
        try:
            with self._anonymous.hold("" if self._context.get_caller(request) is None else None):
                yield
        except ConnectionError:
            pass  # The client has disconnected.
        except SwarmError as error:
            if not response.prepared:
                raise
            LOG.warning("HTTP response stream aborted", path=request.path, cause=str(error))
            if request.transport is not None:
                request.transport.close()
        finally:
            self._tasks.discard(task)
            if access is not None:
                access.cancel()

    async def _close_at_local_sign_out(self, request: web.Request) -> None:
        """Close the stream's connection when its local session ends. The cluster doesn't know that session."""
        session = self._context.get_local_session(request)
        while True:
            await asyncio.sleep(ACCESS_CHECK_S)
            if self._context.has_local_session_ended(session):
                break
        if request.transport is not None:
            request.transport.abort()

    async def _close_when_access_ends(self, request: web.Request) -> None:
        """Close the stream's connection if its user loses access or gets other permissions.

        The gateway also ends the stream, but a handler that waits for its client to read doesn't detect that.
        """
        before = self._context.get_caller(request)
        while True:
            await asyncio.sleep(ACCESS_CHECK_S)
            try:
                now = await self._context.client.whoami()
            except Unauthenticated:
                break
            except SwarmError:
                continue  # Keep the stream open if access can't be checked right now, and check again later.
            if before is not None and (before.role, before.stacks) != (now.role, now.stacks):
                break
        if request.transport is not None:
            request.transport.close()

    async def service_logs(self, request: web.Request) -> web.StreamResponse:
        service = await get_by_ref("service", request.match_info["ref"], self._context.client.services.get)
        return await self._stream_logs(request, service.spec.task, services=(service.id,))

    async def task_logs(self, request: web.Request) -> web.StreamResponse:
        reply = await get_by_ref("task", request.match_info["ref"], self._context.client.tasks.get)
        return await self._stream_logs(
            request, TaskSpec() if reply.spec is None else reply.spec.task, tasks=(reply.task.id,)
        )

    async def _stream_logs(
        self, request: web.Request, spec: TaskSpec, *, services: tuple[str, ...] = (), tasks: tuple[str, ...] = ()
    ) -> web.StreamResponse:
        self._context.require_write_access(request, "logs")
        streams = [stream for stream in LogStream if parse_bool_query_param(request, stream.value)]
        if not streams:
            raise BadRequest("Bad parameters: you must choose at least one stream")
        batches = self._context.client.log_batches(
            services=services,
            tasks=tasks,
            follow=parse_bool_query_param(request, "follow"),
            tail=_parse_tail_param(request.query.get("tail", "all")),
            since=parse_time(request.query.get("since", ""), "since"),
            streams=streams,
        )
        timestamps, tty = parse_bool_query_param(request, "timestamps"), spec.container.tty
        details = get_log_details(spec) if parse_bool_query_param(request, "details") else None
        version, _ = versions.split_api_version_prefix(request.path)
        response = web.StreamResponse()
        response.content_type = MULTIPLEXED if version >= MULTIPLEXED_SINCE and not tty else RAW
        missing_nodes: list[str] = []
        async with self.open(request, response), aclosing(batches):
            await response.prepare(request)
            try:
                async for batch in batches:
                    lines = (
                        encode_log_line(line, timestamps=timestamps, details=details, tty=tty) for line in batch.lines
                    )
                    await response.write(b"".join(lines))
                    missing_nodes += batch.missing
                error_text = (
                    f"warning: incomplete log stream: no logs from {', '.join(missing_nodes)}" if missing_nodes else ""
                )
            except SwarmError as error:
                error_text = str(error)
            if error_text:
                await response.write(encode_stream_error(error_text, tty=tty))
        return response

    async def events(self, request: web.Request) -> web.StreamResponse:
        """Stream the cluster's events, and the local engine's events if the caller has access to the engine."""
        wanted = parse_filters(request.query.get("filters", ""), events.FILTERS)
        since = parse_time(request.query.get("since", ""), "since")
        until = parse_time(request.query.get("until", ""), "until")
        engine = self._context.get_engine_if_permitted(request)
        response = web.StreamResponse()
        response.content_type = "application/json"
        async with self.open(request, response), AsyncExitStack() as stack:
            sources: list[AsyncIterator[bytes]] = []
            if engine is not None and (events.includes_engine_events(wanted) or not self._context.is_manager):
                sources.append(await stack.enter_async_context(engine.stream_response_lines(request)))
            if engine is None or self._context.is_manager:
                cluster_events = await stack.enter_async_context(
                    aclosing(self._iter_cluster_events(wanted, since, until))
                )
                # Wait until the watch is established before the response starts, so that a failure is returned as an
                # HTTP error.
                await anext(cluster_events, b"")
                sources.append(cluster_events)
            await response.prepare(request)
            await response.write(b"")
            owner = await stack.enter_async_context(TaskOwner("events"))
            copiers = [owner.spawn("source", _write_chunks_to_response(source, response)) for source in sources]
            # Without ``until``, an event source ends only if it fails. Close the whole stream then, so that the client
            # reconnects.
            ended, _ = await asyncio.wait(
                copiers, return_when=asyncio.FIRST_EXCEPTION if until else asyncio.FIRST_COMPLETED
            )
            for each in ended:
                await each
        return response

    async def _iter_cluster_events(self, wanted: Wanted, since: float, until: float) -> AsyncGenerator[bytes]:
        """Yield events for services, nodes, networks, secrets, and configs, from now or from ``since``.

        The first item is yielded as soon as the watch is established.
        """
        clock = self._context.clock
        is_over = 0 < until <= clock.wall()
        request = WatchObjects(
            tables=events.TABLES, since=since or (1.0 if is_over else 0.0), follow=not is_over, with_old=True
        )
        async with aclosing(watch_transactions(self._context.client, request)) as transactions:
            while True:
                try:
                    async with asyncio.timeout(until - clock.wall() if until and not is_over else None):
                        found = await anext(transactions, None)
                except TimeoutError:
                    return
                if found is None:
                    return
                yield _encode_matching_events(
                    wanted, (each for each in changes_of(found) if not until or each.at <= until)
                )


async def _write_chunks_to_response(source: AsyncIterator[bytes], response: web.StreamResponse) -> None:
    async for chunk in source:
        await response.write(chunk)


def _encode_matching_events(wanted: Wanted, changes: Iterable[ObjectChange]) -> bytes:
    docker_events = map(events.build_docker_event, changes)
    return b"".join(
        json.dumps(each).encode() + b"\n" for each in docker_events if events.matches_event_filters(wanted, each)
    )


def _parse_tail_param(text: str) -> int:
    return -1 if text in {"", "all"} else parse_int_query_param(text, "tail")
