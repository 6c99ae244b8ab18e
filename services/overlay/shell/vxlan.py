"""Sends unencrypted traffic to other nodes through one VXLAN device.

The route to each remote task contains the address of that task's node. The WireGuard tunnel stays in place alongside
this device.

The device is created in the node's network namespace and then moved to the overlay namespace, so its UDP socket stays
in the node's namespace. Deleting the overlay namespace deletes both the device and its socket.
"""

from __future__ import annotations

import contextlib
import json

from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, run
from swarmbus.kit.runtime.log import Log
from swarmbus.overlay.shell import namespaces

VNI = 83
"""The VXLAN network identifier. Packets are routed by address, so one identifier serves all networks."""


class VxlanDevice:
    def __init__(self, name: str, port: int, netns: str) -> None:
        self.port = 0
        """The UDP port that receives packets, or 0 while the device is closed."""
        self.name = name
        self._wanted_port = port
        self._netns_path = namespaces.get_namespace_path(netns)

    async def adopt_existing_device(self, mtu: int) -> None:
        """Adopt the device of an earlier process, or remove it if it uses another port."""
        devices = json.loads(await run("ip", "-d", "-j", "link", "show", "type", "vxlan", namespace=self._netns_path))
        ports = {each["ifname"]: each["linkinfo"]["info_data"]["port"] for each in devices if each}
        self.port = ports.get(self.name, 0)
        if self.port == self._wanted_port:
            await self.open(mtu)
        else:
            await self.close()

    async def open(self, mtu: int) -> None:
        """Create the VXLAN device if necessary, and start receiving packets.

        If the kernel doesn't support the device, this node advertises no VXLAN port, and other nodes keep using the
        tunnel.
        """
        try:
            port = str(self._wanted_port)
            if not self.port:
                # Delete any device that an earlier process created but didn't move to the overlay namespace before it
                # exited.
                with contextlib.suppress(SystemCommandFailed):
                    await run("ip", "link", "del", self.name)
                await run("ip", "link", "add", self.name, "type", "vxlan", "dstport", port, "external", "gpe")
                await run("ip", "link", "set", self.name, "netns", self._netns_path)
            await run("ip", "link", "set", self.name, "mtu", str(mtu), "up", namespace=self._netns_path)
        except SystemCommandFailed as error:
            Log("plain").warning("failed to set up VXLAN; traffic to other nodes stays encrypted", cause=str(error))
            return
        self.port = self._wanted_port

    async def close(self) -> None:
        if self.port:
            await run("ip", "link", "del", self.name, namespace=self._netns_path)
        self.port = 0

    def format_ip_route_args(self, addr: str) -> str:
        """Return the ``ip route`` arguments for a task on the node at this address."""
        return f"encap {'ip6' if ':' in addr else 'ip'} id {VNI} dst {addr} dev {self.name}"
