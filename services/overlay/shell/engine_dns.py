"""Redirects a container's queries for the engine's embedded DNS server to the overlay's DNS server.

A task's ``resolv.conf`` names the overlay's server, but many configurations hard-code Docker's address, as in nginx's
``resolver 127.0.0.11``. The engine responds to the hostname of any local container without forwarding the query, so a
hostname would hide the service of the same name, and the tasks on other nodes that share the hostname.

The redirect is kernel state in the container's network namespace. It needs no process, and disappears with the
container.
"""

from __future__ import annotations

import os

from swarmbus.kit.messages.overlay import JoinNetworks
from swarmbus.kit.runtime.host.system_commands import run
from swarmbus.overlay.shell.task_namespaces import iter_task_addresses

_ENGINE_SERVER = "127.0.0.11"
_RULES = """
table ip swarmbus-dns
delete table ip swarmbus-dns
table ip swarmbus-dns {{
    chain output {{
        type nat hook output priority -110
        ip daddr {engine} udp dport 53 dnat to {router}
        ip daddr {engine} tcp dport 53 dnat to {router}
    }}
}}
"""
"""The priority places these rules before the engine's own, which have priority -100."""


async def redirect_engine_dns(request: JoinNetworks) -> None:
    """Install the redirect in a started container. Idempotent. Raises OSError or SystemCommandFailed."""
    found = next((each for each in iter_task_addresses(request) if ":" not in each[0]), None)
    if found is None:
        return
    address, subnet, _ = found
    # Hold the namespace open, so that both commands reach the same one even if the PID is reused.
    descriptor = os.open(f"/proc/{request.pid}/ns/net", os.O_RDONLY)
    try:
        namespace = f"/proc/{os.getpid()}/fd/{descriptor}"
        # Send DNS queries from the task's address, because packets with a loopback source can't leave the namespace.
        # The route can't be added to the wrong namespace, because the kernel rejects a source address that the
        # namespace doesn't have.
        route = ("local", _ENGINE_SERVER, "dev", "lo", "src", address, "table", "local")
        await run("ip", "route", "replace", *route, namespace=namespace)
        rules = _RULES.format(engine=_ENGINE_SERVER, router=subnet.router)
        await run("nft", "-f", "-", input_text=rules, namespace=namespace)
    finally:
        os.close(descriptor)
