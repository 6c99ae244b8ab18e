"""Keeps the firewall rules for the node's tasks in the kernel.

Invariants:

- A task starts only after the kernel has its rules, if the host supports them. In a rehearsal, it otherwise waits.
- The rules stay in the kernel while the agent is stopped, and are deleted with the last task that needs them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.agent.core.firewall_rules import BlockedTask, TaskEndpoint, build_firewall_script, get_table_name
from swarmbus.agent.drivers.api import Rejected, SupportsFirewall, SupportsTaskSource, Temporary
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, can_run_nft, run
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

VERIFY_INTERVAL_S = 2.0
_PROBLEM_FILE = "firewall-problem"


async def find_firewall_problem() -> str:
    """Return the reason that this host can't load the rules, or an empty string if it can."""
    if not can_run_nft():
        return "the firewall requires root, the NET_ADMIN capability, and nftables"
    samples = [TaskEndpoint(protocol=Protocol.UDP, port=1, address=address) for address in ("", "192.0.2.1")]
    try:
        await run("nft", "--check", "-f", "-", input_text=build_firewall_script("check", samples))
    except SystemCommandFailed as error:
        return str(error)
    return ""


def read_firewall_problem(worker_dir: Path) -> str:
    """Return the problem that a running agent recorded. Its privileges can differ from those of this process."""
    with suppress(OSError):
        return (worker_dir / _PROBLEM_FILE).read_text()
    return "the running agent has not reported its firewall"


async def remove_firewall(node_id: str) -> None:
    """Delete a node's rules after its tasks have stopped. Idempotent."""
    with suppress(SystemCommandFailed):  # A host that can't run nft has no rules.
        await run("nft", "-f", "-", input_text=build_firewall_script(node_id, ()))


class _Rules(NamedTuple):
    endpoints: frozenset[TaskEndpoint] = frozenset()
    blocked: frozenset[BlockedTask] = frozenset()
    cgroup_ids: frozenset[int] = frozenset()
    """A rule stops matching if its cgroup is recreated."""


class TaskFirewall:
    def __init__(self, node_id: str, worker_dir: Path, owner: TaskOwner) -> None:
        self.is_enabled = False
        self.problem = "the firewall has not started"
        self.is_supported = False
        self._node_id = node_id
        self._file = worker_dir / "firewall.json"
        """Caches the endpoints, so that a restarted agent retains those of a driver that doesn't respond."""
        self._owner = owner
        self._endpoints: dict[TaskId, tuple[TaskEndpoint, ...]] = {}
        self._blocked: dict[TaskId, BlockedTask] = {}
        self._blocked_file = worker_dir / "blocked-tasks.json"
        self._refreshes: dict[TaskId, asyncio.Task[None]] = {}
        self._loaded: _Rules | None = _Rules()
        """The rules in the kernel, or None if they are unknown."""
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._log = Log("firewall")

    async def start(self, unfinished: Collection[TaskId]) -> None:
        """Enable the firewall if the host supports it."""
        await self._check_support()
        if not can_run_nft():
            return
        self.is_enabled = True
        if (cached := read_json_or_none(self._file, dict[TaskId, tuple[TaskEndpoint, ...]])) is not None:
            self._endpoints = {task_id: each for task_id, each in cached.items() if task_id in unfinished}
            self._loaded = None
        if (blocked := read_json_or_none(self._blocked_file, dict[TaskId, BlockedTask])) is not None:
            self._blocked = {task_id: each for task_id, each in blocked.items() if task_id in unfinished}
        self._owner.spawn("firewall", self._reconcile_loop())

    async def _check_support(self) -> None:
        self._record_problem(await find_firewall_problem())
        self.is_supported = not self.problem

    def _record_problem(self, problem: str) -> None:
        if problem == self.problem:
            return
        self.problem = problem
        if problem:
            log = self._log.error if self.is_supported else self._log.info
            log("task ports are not protected", reason=problem)
        with suppress(OSError):
            self._file.with_name(_PROBLEM_FILE).write_text(problem)

    async def protect(self, task_id: TaskId, controller: SupportsFirewall) -> None:
        """Return when the kernel has the rules for a task's current endpoints. Raises Temporary."""
        self._endpoints[task_id] = await controller.list_endpoints()
        try:
            if self._endpoints[task_id] and self.is_supported:
                await self._load_rules()
        except SystemCommandFailed as error:
            raise Temporary(f"cannot load the firewall rules for the task's ports: {error}") from error

    async def block(self, task_id: TaskId, controller: SupportsTaskSource | None, hosts: tuple[str, ...]) -> str:
        """Reject a task's connections to other hosts than these. Return the reason that this fails, or an empty string."""
        if not self.is_supported:
            return self.problem
        if controller is None:
            return "the task's driver does not support that"
        try:
            self._blocked[task_id] = BlockedTask(source=await controller.describe_source(), allowed_hosts=hosts)
            await self._load_rules()
        except (Rejected, SystemCommandFailed) as error:
            self._blocked.pop(task_id, None)  # A rule that the kernel rejects would keep out those of other tasks.
            return str(error)
        return ""

    def set_allowed_hosts(self, task_id: TaskId, hosts: tuple[str, ...] | None) -> None:
        """Change the hosts that a blocked task may connect to. None allows all."""
        if (blocked := self._blocked.pop(task_id, None)) is not None:
            if hosts is not None:
                self._blocked[task_id] = replace(blocked, allowed_hosts=hosts)
            self._changed.set()

    def refresh(self, task_id: TaskId, ports: SupportsFirewall | None, source: SupportsTaskSource | None) -> None:
        """Update a started task's rules in the background, so that a failure doesn't affect the task."""
        if ports is not None or task_id in self._blocked:
            self._cancel_refresh(task_id)
            self._refreshes[task_id] = self._owner.spawn(
                "endpoints", self._refresh_with_retries(task_id, ports, source)
            )

    def release(self, task_id: TaskId) -> None:
        self._cancel_refresh(task_id)
        self.set_allowed_hosts(task_id, None)
        if self._endpoints.pop(task_id, ()):
            self._changed.set()

    def _cancel_refresh(self, task_id: TaskId) -> None:
        if (refresh := self._refreshes.pop(task_id, None)) is not None:
            refresh.cancel()

    async def _refresh_with_retries(
        self, task_id: TaskId, ports: SupportsFirewall | None, source: SupportsTaskSource | None
    ) -> None:
        while True:
            try:
                if source is not None and task_id in self._blocked:
                    current = await source.describe_source()
                    if task_id in self._blocked:
                        self._blocked[task_id] = replace(self._blocked[task_id], source=current)
                        self._changed.set()
                return None if ports is None else await self.protect(task_id, ports)
            except Exception as error:  # noqa: BLE001 - a driver error must not stop the agent
                self._log.debug("failed to update task's firewall rules", task=task_id, reason=str(error))
            await asyncio.sleep(VERIFY_INTERVAL_S)

    async def _reconcile_loop(self) -> None:
        while not self.is_supported:  # nft can fail temporarily, as on an overloaded host.
            await asyncio.sleep(VERIFY_INTERVAL_S)
            await self._check_support()
        while True:
            self._changed.clear()
            try:
                await self._load_rules(verify=True)
                self._record_problem("")
            except SystemCommandFailed as error:
                self._record_problem(str(error))
            await wait_at_most(VERIFY_INTERVAL_S, self._changed)

    async def _load_rules(self, *, verify: bool = False) -> None:
        async with self._lock:
            wanted = self._collect_rules()
            if wanted == self._loaded and not (verify and wanted != _Rules() and await self._is_flushed()):
                return
            self._loaded = None
            with suppress(OSError):  # A full disk must not leave tasks unprotected.
                self._file.write_bytes(msgspec.json.encode(self._endpoints))
                if self._blocked or self._blocked_file.exists():
                    self._blocked_file.write_bytes(msgspec.json.encode(self._blocked))
            script = build_firewall_script(self._node_id, wanted.endpoints, wanted.blocked)
            await run("nft", "-f", "-", input_text=script)
            self._loaded = wanted

    def _collect_rules(self) -> _Rules:
        """Return the wanted rules. nft rejects a cgroup that doesn't exist, such as that of a task that has exited."""
        cgroup_ids, blocked = {}, set()
        for task in self._blocked.values():
            for path in task.source.cgroups:
                with suppress(FileNotFoundError):
                    cgroup_ids[path] = Path(path).stat().st_ino
            cgroups = tuple(each for each in task.source.cgroups if each in cgroup_ids)
            blocked.add(replace(task, source=replace(task.source, cgroups=cgroups)))
        endpoints = frozenset(*each for each in self._endpoints.values())
        return _Rules(endpoints, frozenset(blocked), frozenset(cgroup_ids.values()))

    async def _is_flushed(self) -> bool:
        with suppress(SystemCommandFailed):
            rules = await run("nft", "list", "table", "inet", get_table_name(self._node_id))
            return "drop" not in rules and "reject" not in rules
        return True
