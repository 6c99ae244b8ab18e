"""Settings of the overlay process."""

from __future__ import annotations

from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.lifecycle.settings import ProcessSettings


class OverlaySettings(ProcessSettings):
    listen_remote_api: str
    """``host:port`` of the remote API."""
    overlay_port: int = 0
    """UDP port for overlay traffic from other nodes. With 0, the port is the remote API port plus 3."""

    @property
    def port(self) -> int:
        return self.overlay_port or derive_node_ports(self.listen_remote_api).remote.port + 3
