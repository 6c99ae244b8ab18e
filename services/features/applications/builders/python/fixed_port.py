"""Makes a Python server listen on ``PORT`` instead of a fixed port, or on all addresses instead of a loopback one."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.features.applications.special_variables import FIXED_PORT, LISTEN_ON_ALL

_SOURCE: Final = """
def redirect_port(fixed, hosts):
    import os, socket
    bind, port = socket.socket.bind, os.environ.get("PORT", "")
    def bind_to_assigned_port(self, address):
        is_tcp = self.family in (socket.AF_INET, socket.AF_INET6) and self.type == socket.SOCK_STREAM
        if is_tcp and isinstance(address, tuple) and len(address) > 1 and address[1] in (fixed, int(port)):
            address = ("" if address[0] in hosts else address[0], int(port), *address[2:])
        return bind(self, address)
    if port.isdigit():
        socket.socket.bind = bind_to_assigned_port
"""


def build_port_hook(request: BuildRequest) -> str:
    """Return the source that Python runs at startup, or an empty string if no variable requests it."""
    port = request.env.get(FIXED_PORT, "")
    fixed = int(port) if re.fullmatch(r"[1-9][0-9]{0,4}", port) else None
    hosts = ("localhost", "127.0.0.1", "::1") if request.is_set(LISTEN_ON_ALL) else ()
    return f"{_SOURCE}redirect_port({fixed}, {hosts})\n" if fixed or hosts else ""
