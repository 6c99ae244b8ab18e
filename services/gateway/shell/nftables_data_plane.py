"""Forwards published ports in the kernel, by loading nftables rules and periodically verifying them.

``plane_workers`` creates and controls this part of the data plane.

Invariants:

- A route table counts as applied when the kernel has its rules. It also counts as applied when the rules were cleared,
  because the gateway's listeners then handle all traffic.
- If another program changes the node's nftables table, the change is reverted.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Mapping, Sequence

from swarmbus.gateway.core.load_balancing import nftables_rules
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.runtime.host import system_commands
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

REFRESH_S = 5.0


class NftablesDataPlane:
    def __init__(self, node_id: str, on_applied: Callable[[], None]) -> None:
        """``on_applied`` is called after a route table is applied."""
        self.serial = 0
        """The serial number of the most recently applied route table."""
        self.failure = ""
        """The reason that kernel forwarding is requested but not active."""
        self.ports: tuple[str, ...] = ()
        """The ports that the kernel forwards to tasks on this node."""
        self._node_id = node_id
        self._on_applied = on_applied
        self._newest = 0
        self._routes: tuple[Route, ...] = ()
        self._listen_addresses: Mapping[str, Sequence[str]] = {}
        self._script = ""
        self._listing = ""
        """The expected output of ``nft list table``."""
        self._is_used = False
        """Whether this node has an nftables table, or may have one left by an earlier gateway."""
        self._changed = asyncio.Event()
        self._owner = TaskOwner("kernel")
        self._log = Log("kernel")

    def start(self) -> None:
        self._is_used = system_commands.can_run_nft()
        self._owner.spawn("keep", self._reconcile_loop())

    def apply(self, serial: int, routes: Sequence[Route], listen_addresses: Mapping[str, Sequence[str]]) -> None:
        """Apply a route table.

        ``listen_addresses`` maps each ``port/protocol`` key to the addresses that the gateway listens on.
        """
        if (serial, listen_addresses) != (self._newest, self._listen_addresses):
            self._newest, self._routes, self._listen_addresses = serial, tuple(routes), listen_addresses
            self._changed.set()

    def get_draining_tasks(self) -> dict[str, int]:
        """Return the draining tasks that may still have connections forwarded by the kernel.

        The gateway doesn't count these connections, so it reports 1 for each task.
        """
        # A port has no rule during a canary release, but the kernel still forwards the connections from before.
        if not self.ports and not (self._listing and any(map(nftables_rules.has_canary, self._routes))):
            return {}
        return {
            backend.task_id: 1
            for route in nftables_rules.filter_nftables_routes(self._routes)
            for backend in nftables_rules.local_backends(route, self._node_id)
            if backend.draining
        }

    async def failed(self) -> BaseException:
        return await self._owner.failed()

    async def close(self, *, remove: bool) -> None:
        """Stop updating the rules. If ``remove`` is set, delete them from the kernel."""
        await self._owner.close()
        if remove and self._listing:
            await remove_forwarding_rules(self._node_id)

    async def _reconcile_loop(self) -> None:
        while True:
            if not await wait_at_most(REFRESH_S if self._listing or self.failure else None, self._changed):
                await self._verify_and_restore_rules()
                continue
            self._changed.clear()
            serial, script = (
                self._newest,
                nftables_rules.build_nftables_script(self._routes, self._node_id, self._listen_addresses),
            )
            if script != self._script:
                await self._load_nftables_script(script)
            self.serial = serial
            self._on_applied()

    async def _load_nftables_script(self, script: str) -> None:
        """Load an nftables script. If that fails, clear the rules, so that the gateway's workers handle all traffic."""
        is_requested = bool(nftables_rules.filter_nftables_routes(self._routes))
        if nftables_rules.list_direct_ports(self._routes, self._node_id) and system_commands.can_run_nft():
            is_requested = True
        if not is_requested and not self._is_used:
            self.failure = ""
            return
        self._listing, self.ports = "", ()
        try:
            if os.geteuid() != 0:
                raise SystemCommandFailed("forwarding ports with nftables needs root")
            await system_commands.run("nft", "-f", "-", input_text=script)
            self._script = script
            self._is_used = is_requested
            if is_requested:
                self._listing = await self._dump_nftables_table()
                self.ports = tuple(
                    route.port_key
                    for route in nftables_rules.filter_nftables_routes(self._routes)
                    if self._listen_addresses.get(route.port_key)
                    and nftables_rules.local_backends(route, self._node_id)
                    and not nftables_rules.has_canary(route)
                )
            self._clear_failure()
        except SystemCommandFailed as error:
            await self._fall_back_to_userspace(error, is_requested=is_requested)

    async def _fall_back_to_userspace(self, error: SystemCommandFailed, *, is_requested: bool) -> None:
        self._script = ""
        if is_requested and self.failure != str(error):
            self._log.warning(
                "nftables port forwarding unavailable, falling back to the userspace proxy", cause=str(error)
            )
        self.failure = str(error) if is_requested else ""
        if is_requested and self._is_used:
            await remove_forwarding_rules(self._node_id)

    def _clear_failure(self) -> None:
        if self.failure:
            self._log.info("nftables port forwarding recovered")
        self.failure = ""

    async def _verify_and_restore_rules(self) -> None:
        script = nftables_rules.build_nftables_script(self._routes, self._node_id, self._listen_addresses)
        try:
            if self._listing and await self._dump_nftables_table() == self._listing:
                return
        except SystemCommandFailed:
            self._log.debug("node's nftables table is missing")
        if self._listing:
            self._log.warning("nftables rules for published ports were modified externally, restoring them")
        await self._load_nftables_script(script)

    async def _dump_nftables_table(self) -> str:
        return await system_commands.run(
            "nft", "--stateless", "list", "table", "inet", nftables_rules.table_name(self._node_id)
        )


async def remove_forwarding_rules(node_id: str) -> None:
    """Remove a node's rules for published ports from the kernel, if possible."""
    with contextlib.suppress(SystemCommandFailed):
        await system_commands.run("nft", "-f", "-", input_text=nftables_rules.build_nftables_script((), node_id, {}))
