"""Configures the kernel to route tasks' replies on transparent proxy connections back to the gateway.

On such a connection, the data plane connects to a task from the client's source address. ``plane_workers`` owns this
component. It requires root, and periodically verifies its rules.

Invariants:

- The data plane uses clients' source addresses only while replies are routed back.
- Once installed, the rules stay until the data plane has stopped, because open connections depend on them.
- If another program changes the rules, the change is reverted.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from swarmbus.gateway.core.load_balancing import transparent_proxy
from swarmbus.kit.runtime.host import system_commands
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

REFRESH_S = 5.0
_NO_V6 = Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6")
"""The sysctl that shows whether IPv6 is disabled in this process's network namespace.

The file is missing if the kernel has no IPv6 support.
"""


class TransparentProxyRules:
    def __init__(self, node_id: str, changed: Callable[[], None]) -> None:
        """``changed`` is called when ``mark`` changes."""
        self.mark = 0
        """The firewall mark for the data plane's packets, or 0 while it must use its own source address."""
        self.failure = ""
        """The reason that transparent proxying is unavailable although a port requests it."""
        self._node_id = node_id
        self._changed = changed
        self._reply_mark = transparent_proxy.reply_firewall_mark(node_id)
        self._expected_listing = ""
        """The expected output of the commands that list the rules and routes. Empty until the rules are installed."""
        self._wanted = asyncio.Event()
        self._owner = TaskOwner("client-names")
        self._log = Log("client-names")

    def start(self) -> None:
        self._owner.spawn("keep", self._reconcile_loop())

    def set_required(self, is_wanted: bool) -> None:
        """Record whether any port currently requests transparent proxying."""
        if is_wanted:
            self._wanted.set()
        elif not self._expected_listing:
            self._wanted.clear()
            self.failure = ""

    async def failed(self) -> BaseException:
        return await self._owner.failed()

    async def close(self) -> None:
        """Stop maintaining the rules, but leave them in place."""
        await self._owner.close()

    async def remove_rules(self) -> None:
        """Remove the rules after the last connection that needs them has closed."""
        if self._expected_listing:
            with contextlib.suppress(SystemCommandFailed):
                await system_commands.run(
                    "nft", "delete", "table", "inet", transparent_proxy.reply_nftables_table_name(self._node_id)
                )
            with contextlib.suppress(SystemCommandFailed):
                await remove_local_routing(self._reply_mark)

    async def _reconcile_loop(self) -> None:
        while True:
            await self._wanted.wait()
            try:
                await self._verify_and_install_rules()
            except SystemCommandFailed as error:
                if not self._wanted.is_set():
                    continue
                if self.failure != str(error):
                    self._log.warning(
                        "transparent proxying unavailable, tasks see the node's address instead of the client's",
                        cause=str(error),
                    )
                self._set_firewall_mark(0, str(error))
            await asyncio.sleep(REFRESH_S)

    async def _verify_and_install_rules(self) -> None:
        """Verify the rules, and install them if they are missing or changed. Raises SystemCommandFailed."""
        if os.geteuid() != 0:
            raise SystemCommandFailed("transparent proxying needs root")
        with contextlib.suppress(SystemCommandFailed):
            if self._expected_listing and await self._list_rules() == self._expected_listing:
                return
        if self._expected_listing:
            self._log.warning("transparent proxy rules were modified externally, restoring them")
        await add_local_routing(self._reply_mark)
        await system_commands.run("nft", "-f", "-", input_text=transparent_proxy.build_nftables_script(self._node_id))
        self._expected_listing = await self._list_rules()
        self._set_firewall_mark(transparent_proxy.client_firewall_mark(self._node_id), "")

    def _set_firewall_mark(self, mark: int, failure: str) -> None:
        self.failure = failure
        if mark != self.mark:
            self.mark = mark
            self._changed()

    async def _list_rules(self) -> str:
        table = transparent_proxy.reply_nftables_table_name(self._node_id)
        rules = await system_commands.run("nft", "--stateless", "list", "table", "inet", table)
        return rules + await list_local_routing(self._reply_mark)


async def add_local_routing(mark: int) -> None:
    """Deliver packets with this firewall mark locally, regardless of their destination.

    Safe to call more than once. Raises SystemCommandFailed.
    """
    for family in _supported_ip_family_flags():
        if not await _list_fwmark_ip_rules(family, mark):
            await system_commands.run("ip", family, "rule", "add", "fwmark", hex(mark), "lookup", str(mark))
        await system_commands.run("ip", family, "route", "replace", "local", "default", "dev", "lo", "table", str(mark))


async def remove_local_routing(mark: int) -> None:
    """Undo ``add_local_routing``. Idempotent. Raises SystemCommandFailed."""
    for family in _supported_ip_family_flags():
        if await _list_fwmark_ip_rules(family, mark):
            await system_commands.run("ip", family, "rule", "del", "fwmark", hex(mark), "lookup", str(mark))
            await system_commands.run("ip", family, "route", "flush", "table", str(mark))


async def list_local_routing(mark: int) -> str:
    """Return the listing of the rules and routes from ``add_local_routing``. Raises SystemCommandFailed if some are missing."""
    listings = [await _list_fwmark_ip_rules(family, mark) for family in _supported_ip_family_flags()]
    listings += [
        await system_commands.run("ip", family, "route", "show", "table", str(mark))
        for family in _supported_ip_family_flags()
    ]
    return "".join(listings)


async def _list_fwmark_ip_rules(family: str, mark: int) -> str:
    return await system_commands.run("ip", family, "rule", "list", "fwmark", hex(mark))


def _supported_ip_family_flags() -> tuple[str, ...]:
    """Return the ``ip`` flags for the address families that this host supports. Many servers disable IPv6."""
    try:
        return ("-4",) if _NO_V6.read_text().strip() == "1" else ("-4", "-6")
    except OSError:
        return ("-4",)
