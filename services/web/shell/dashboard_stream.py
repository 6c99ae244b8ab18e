"""Streams the changing state of the cluster to the dashboard and ``swarmctl top``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import batched

from swarmbus.client.client import Client, watcher
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.liveness import is_leader_node
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.releases.records import Release
from swarmbus.kit.model.status.health_summary import GOOD
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.runtime.clock import Clock
from swarmbus.spec.json import Json
from swarmbus.web.core.activity_feed import ActivityFeed
from swarmbus.web.core.dashboard_state import TASKS_MAX, build_dashboard_state, shorten_state_messages
from swarmbus.web.core.issues import UNREADABLE_ISSUES, list_dashboard_issues
from swarmbus.web.core.row_actions import add_row_actions
from swarmbus.web.core.storage_view import StorageObjects
from swarmbus.web.shell.leader_reads import fetch_permitted_actions, read_from_leader
from swarmbus.web.shell.usage_reader import INTERVAL_S, UsageReader

SETTLE_S = 0.15
"""Changes within this interval of each other are combined into one update."""
PACE_S = 1.0
"""The maximum interval between updates while changes are continuous."""
ISSUES_INTERVAL_S = 14.0
"""How often a healthy cluster's issues are read while the store doesn't change, as with 5xx responses."""
RELEASE_READS_MAX = 8
"""The maximum number of concurrent requests for the releases of stacks."""
_TABLES = ("node", "service", "task", "cluster", "secret", "config", "volume")
"""The store tables to watch.

Local volumes aren't listed, but a change to one also changes its service or task.
"""


class NewestReleases:
    """Caches the newest release of each stack, so that an update doesn't need a request for every stack.

    A release that has finished stays the newest until a service of its stack changes, which each release does first.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._versions: Mapping[str, Sequence[int]] = {}
        self._newest: dict[str, Release] = {}

    async def read(self, services: Iterable[Service]) -> Mapping[str, Release]:
        versions = group_values((stack, each.meta.version) for each in services if (stack := get_stack_name(each)))
        unsettled = {stack for stack, each in self._newest.items() if each.state.is_active}
        due = [stack for stack in versions if stack in unsettled or versions[stack] != self._versions.get(stack)]
        self._versions, self._newest = versions, {x: each for x, each in self._newest.items() if x in versions}
        for batch in batched(due, RELEASE_READS_MAX, strict=False):
            await asyncio.gather(*map(self._read_stack, batch))
        return self._newest

    async def _read_stack(self, stack: str) -> None:
        self._newest.pop(stack, None)
        with suppress(FailedPrecondition, InvalidArgument):  # This is safe mode, or a label that isn't a stack's name.
            if history := await self._client.releases.list(stack, stale=True):
                self._newest[stack] = history[-1]


async def read_dashboard_state(
    client: Client,
    now: float,
    *,
    show_sensitive: bool = True,
    with_logs: bool = False,
    caller: CallerInfo | None = None,
    releases: NewestReleases | None = None,
) -> Json:
    """Return the current dashboard state, with the actions that ``caller`` may perform. This also works without a leader."""
    nodes, services = await client.nodes.list(stale=True), await client.services.list(stale=True)
    tasks = await client.tasks.list_with_specs(stale=True, limit=TASKS_MAX)
    statuses = await client.services.statuses(stale=True) if services else ()
    data = await _fetch_storage_objects(client)
    has_leader = any(is_leader_node(node) for node in nodes)
    issues = await _fetch_issues(client, has_leader=has_leader, with_logs=with_logs)
    objects = (nodes, services, statuses, tasks.tasks, tasks.specs)
    newest = {} if releases is None else await releases.read(services)
    state = build_dashboard_state(
        *objects, now=now, issues=issues, data=data, releases=newest, show_arguments=show_sensitive
    )
    add_row_actions(state, services, await fetch_permitted_actions(client, caller))
    return state


async def _fetch_issues(client: Client, *, has_leader: bool, with_logs: bool) -> tuple[Issue, ...]:
    """Return the leader's issues, or else this manager's, which lack those about disks, ports, and 5xx responses."""
    issues = await read_from_leader(client.issues.list()) if has_leader else None
    if issues is None:
        issues = (UNREADABLE_ISSUES,) if has_leader else ()
        issues += await client.issues.list(stale=True)
    return await client.issues.add_logs(issues) if with_logs else issues


async def _fetch_storage_objects(client: Client) -> StorageObjects:
    return StorageObjects(
        local=await client.volumes.list_local(stale=True),
        cluster_volumes=await client.volumes.list(stale=True),
        problems=await client.volumes.problems(stale=True),
        secrets=await client.secrets.list(stale=True),
        configs=await client.configs.list(stale=True, bare=True),
        orders=(await client.clusters.get(stale=True)).certificate_orders,
    )


async def stream_dashboard_state(
    client: Client,
    clock: Clock,
    usage: UsageReader,
    *,
    show_sensitive: bool = True,
    no_trunc: bool = False,
    caller: CallerInfo | None = None,
) -> AsyncGenerator[Json]:
    """Yield the full dashboard state now and after each change of the store or the issues. In between, yield usage.

    A partial update has only the changed keys, and the client merges it into its current state. Raises a SwarmError if
    the cluster stops responding.
    """
    feed, releases, is_first = ActivityFeed(), NewestReleases(client), True
    async with watcher(client, tables=_TABLES) as changes:
        await changes.next()
        while True:
            now = clock.wall()
            with_logs = show_sensitive and not is_first
            state = await read_dashboard_state(
                client, now, show_sensitive=show_sensitive, with_logs=with_logs, caller=caller, releases=releases
            )
            has_leader, issues_read_at = bool(state["leader"]), clock.monotonic()
            activity = feed.update_and_list_entries(state, now)
            displayed = state if no_trunc else shorten_state_messages(state)
            yield {**displayed, "now": now, "news": activity, "use": await usage.read(has_leader=has_leader)}
            is_first = False
            if show_sensitive and not with_logs and state["needs"]:
                continue  # The first update doesn't wait for the logs of failed tasks, so send them now.
            # A release can finish without a change to a watched table.
            is_steady = not state["unsteady"] and not any(stack["is_releasing"] for stack in state["stacks"])
            while await changes.next(timeout_s=INTERVAL_S) is None and is_steady:
                if state["verdict"]["standing"] != GOOD or clock.monotonic() - issues_read_at >= ISSUES_INTERVAL_S:
                    issues_read_at = clock.monotonic()
                    issues = await _fetch_issues(client, has_leader=has_leader, with_logs=show_sensitive)
                    if list_dashboard_issues(issues, state) != state["needs"]:
                        break
                yield {"now": clock.wall(), "use": await usage.read(has_leader=has_leader)}
            latest = clock.monotonic() + PACE_S
            while clock.monotonic() < latest and await changes.next(timeout_s=SETTLE_S) is not None:
                continue
