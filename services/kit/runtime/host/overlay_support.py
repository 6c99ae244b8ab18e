"""Checks whether this node supports overlay networks. The agent reports the result to the cluster."""

from __future__ import annotations

import os
import subprocess
from functools import cache
from pathlib import Path

from swarmbus.kit.runtime.host.process_capabilities import NETWORKS, find_missing_capabilities
from swarmbus.kit.runtime.host.system_commands import find_command_path

_PACKAGES = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
_MODULES_LOCKED = Path("/proc/sys/kernel/modules_disabled")


def overlay_namespace_path(node_id: str) -> str:
    """Return the path of the network namespace that connects a node's overlay networks. It might not exist."""
    return f"/run/netns/swarmbus-{node_id}"


def missing_overlay_requirement() -> str:
    """Describe the requirement that this node doesn't meet and how to fix it, or return an empty string."""
    return ": ".join(filter(None, diagnose_overlay_support()))


def diagnose_overlay_support() -> tuple[str, str]:
    """Return the requirement that this node doesn't meet, and its remedy. Either can be empty."""
    if os.geteuid() != 0:
        return "overlay networks need a node that runs as root", ""
    if missing_capabilities := find_missing_capabilities(NETWORKS):
        flags = " ".join(f"--cap-add {name}" for name in missing_capabilities)
        return "overlay networks need more capabilities", f"in a container, add {flags}"
    missing = [program for program in _PACKAGES if find_command_path(program) is None]
    if missing:
        packages = ", ".join(_PACKAGES[program] for program in missing)
        return f"overlay networks need the commands {', '.join(missing)}", f"install {packages}"
    if not _has_wireguard() and not (find_command_path("wireguard-go") and Path("/dev/net/tun").exists()):
        return (
            "overlay networks need WireGuard",
            "use a kernel that supports it, or the package wireguard-go and /dev/net/tun",
        )
    return "", ""


@cache
def _has_wireguard() -> bool:
    """Return whether WireGuard is built into the kernel or available as a loadable module."""
    if Path("/sys/module/wireguard").exists():
        return True
    modprobe = find_command_path("modprobe")
    if modprobe is None or (_MODULES_LOCKED.exists() and _MODULES_LOCKED.read_text().strip() == "1"):
        return False
    return subprocess.run([modprobe, "-n", "-q", "wireguard"], check=False, capture_output=True).returncode == 0
