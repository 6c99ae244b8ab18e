"""Gateway settings."""

from __future__ import annotations

import os

from swarmbus.kit.bus.ports import NodePorts, derive_node_ports
from swarmbus.kit.lifecycle.settings import ProcessSettings


class GatewaySettings(ProcessSettings):
    listen_remote_api: str
    """The ``host:port`` of the remote API. The join endpoint uses the next higher port."""
    listen_control_api: str = ""
    """The control socket for users. Defaults to ``control.sock`` in the state directory."""
    listen_discovery: str = ""
    """The ``host:port`` for metrics and service discovery over plain HTTP. Disabled if empty."""
    listen_dns: str = ""
    """The ``host:port`` on which to serve the ``swarm.`` DNS zone. Disabled if empty."""
    mesh_port: int = 0
    """The port for connections from other nodes' gateways. With 0, a free port is chosen and advertised to them."""
    overlay_port: int = 0
    """The UDP port for overlay network traffic from other nodes."""
    plane_workers: int = 0
    """The number of data plane processes, which forward the traffic of published ports.

    With 0, there is one for every two CPU cores, with a minimum of one and a maximum of four.
    """
    plane_orphan_s: float = 60.0
    """How long the data plane processes keep forwarding traffic after their gateway process has died."""
    plane_drain_s: float = 4.0
    """How long open connections have to finish when the node stops. It must be less than the process stop timeout."""
    request_timeout_s: float = 10.0
    """The timeout for opening a stream through another manager, and for calls without a deadline."""

    claim_well_known_socket: bool = True
    """Whether to make this the default node for this user's clients, unless another node already is."""

    @property
    def ports(self) -> NodePorts:
        return derive_node_ports(self.listen_remote_api)

    @property
    def reserved_ports(self) -> frozenset[str]:
        """The ports that services can't publish, because the node uses them now or would use them as a manager."""
        overlay = {f"{self.overlay_port}/udp"} if self.overlay_port else set()
        return frozenset({f"{address.port}/tcp" for address in self.ports} | overlay)

    @property
    def control_socket(self) -> str:
        return self.listen_control_api or str(self.state_dir / "control.sock")

    @property
    def ingress_host(self) -> str:
        """Address on which published ports are opened."""
        return self.ports.remote.host

    @property
    def worker_count(self) -> int:
        return self.plane_workers or max(1, min(4, (os.cpu_count() or 1) // 2))
