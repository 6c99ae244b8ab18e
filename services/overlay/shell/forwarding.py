"""Enables IP forwarding for task traffic without forwarding anything else that the host didn't forward before.

Linux enables forwarding for all devices or for none, so a host on two networks would start routing between them. To
prevent that, forwarding is blocked between the devices that exist at that time. Devices that are added later, such as
those of a container engine, have their own rules.
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from swarmbus.kit.model.firewall.rules import DEVICE_PREFIX
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, run
from swarmbus.overlay.core.nftables_rules import CLOSED, FORWARDING, blocked_forwarding_rules

SWITCH = Path("/proc/sys/net/ipv4/ip_forward")


class IpForwarding:
    def __init__(self) -> None:
        self._blocked: tuple[str, ...] | None = None
        """The devices between which forwarding is blocked, or None until they are determined."""

    async def start(self) -> None:
        """Enable forwarding. Idempotent, and restores the rules if they were flushed."""
        is_on = await asyncio.to_thread(_is_ip_forwarding_enabled)
        if self._blocked is None:
            devices = await _read_blocked_devices() if is_on else await _list_network_devices()
            self._blocked = tuple(name for name in devices if not name.startswith(DEVICE_PREFIX))
        if self._blocked:
            await run("nft", "-f", "-", input_text=blocked_forwarding_rules(self._blocked))
        if not is_on:
            await asyncio.to_thread(SWITCH.write_text, "1")

    async def stop(self) -> None:
        """Disable forwarding and remove the blocking rules.

        If devices were added after forwarding was enabled, they may need it, so both forwarding and the rules stay in
        place.
        """
        blocked = await _read_blocked_devices()
        if blocked and set(await _list_network_devices()) <= set(blocked):
            await asyncio.to_thread(SWITCH.write_text, "0")
            await run("nft", "delete", "table", "ip", FORWARDING)
        self._blocked = None


def _is_ip_forwarding_enabled() -> bool:
    return SWITCH.read_text().strip() == "1"


async def _list_network_devices() -> tuple[str, ...]:
    return tuple(each["ifname"] for each in json.loads(await run("ip", "-j", "link", "show")) if each["ifname"] != "lo")


async def _read_blocked_devices() -> tuple[str, ...]:
    """Return the devices that an earlier process blocked, as stored in the kernel."""
    try:
        listing = json.loads(await run("nft", "-j", "list", "set", "ip", FORWARDING, CLOSED))
    except SystemCommandFailed:
        return ()
    return tuple(*entry.get("set", {}).get("elem", ()) for entry in listing["nftables"])
