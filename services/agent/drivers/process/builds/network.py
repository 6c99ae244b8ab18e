"""Lets a build reach package registries as its node does, and separates it from the nodes and from other builds."""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.process.spec import CERTIFICATES
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host.registry_settings import CA_VARIABLES, PREFIX
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, run

_CA_FILE: Final = "work/ca-certificates.crt"
_RULES: Final = """add table inet build
flush table inet build
table inet build {{
  chain input {{ type filter hook input priority 0; iif != lo ct state new reject; }}
  chain output {{
    type filter hook output priority 0
    ip daddr 169.254.0.0/16 reject
    oif lo accept
    meta nfproto ipv6 reject
    th dport 53 accept
    tcp dport {{ {ports} }} accept
    ip daddr {{ {node} }} reject
  }}
}}
"""
"""Link-local addresses include a cloud's metadata service, which has the node's credentials."""


def build_registry_env_vars(task_dir: Path) -> dict[str, str]:
    certificates = dict.fromkeys(CA_VARIABLES, str(task_dir / _CA_FILE)) if (task_dir / _CA_FILE).exists() else {}
    return _read_settings() | certificates


def write_registry_files(task_dir: Path) -> None:
    """Give a task the CAs that the node trusts, without any keys in their files, and the node's names of other hosts."""
    paths = {*CERTIFICATES, *(value for name, value in _read_settings().items() if name in CA_VARIABLES)}
    text = b"".join(Path(each).read_bytes() for each in sorted(paths) if os.path.isfile(each))
    if found := re.findall(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", text):
        (task_dir / _CA_FILE).write_bytes(b"\n".join((*dict.fromkeys(found), b"")))
        (task_dir / _CA_FILE).chmod(0o644)
    entries = re.findall(r"(?m)^(?!127\.)\d+\.[^#\n]+", read_text_or_empty(Path("/etc/hosts")))
    with (task_dir / "hosts").open("a") as hosts:
        hosts.writelines(f"{each}\n" for each in entries)


async def restrict_network(network: TaskNetworkNamespace, nodes: Iterable[str]) -> None:
    """Reject connections to the build, and from it to the nodes' ports, except for websites and mirrors."""
    urls = " ".join(value for name, value in _read_settings().items() if name.upper() != "NO_PROXY")
    ports = {80, 443, *(port for port in map(int, re.findall(r":(\d+)(?=[/,| ]|$)", urls)) if port < 1 << 16)}
    try:
        devices = json.loads(await run("ip", "-4", "-j", "address"))
        node = {each["local"] for device in devices for each in device.get("addr_info", ())}
        node.update(*await asyncio.gather(*map(_resolve_host, nodes)))
        rules = _RULES.format(ports=",".join(map(str, ports)), node=",".join(node))
        await run("nft", "-f", "-", input_text=rules, namespace=str(network.path))
    except SystemCommandFailed as error:
        raise api.Failed(f"cannot restrict the build's network: {error}") from error


async def _resolve_host(host: str) -> set[str]:
    """Return a host's IPv4 addresses, if any. The network of builds has no IPv6."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, family=socket.AF_INET)
    except OSError, ValueError:
        return set()
    return {str(each[4][0]) for each in found}


def _read_settings() -> dict[str, str]:
    return {name.removeprefix(PREFIX): value for name, value in os.environ.items() if name.startswith(PREFIX)}
