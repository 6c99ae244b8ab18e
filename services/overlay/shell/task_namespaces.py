"""Creates network namespaces for tasks that have no container engine, each with its addresses and a link to the overlay
namespace.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

from swarmbus.kit.messages.overlay import JoinNetworks, SubnetPlan
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host.resolver import read_search_domains, render_resolv_conf
from swarmbus.kit.runtime.host.system_commands import run
from swarmbus.overlay.core.kernel_state import task_device_name
from swarmbus.overlay.shell import namespaces

FILES = Path("/etc/netns")
"""The directory with a subdirectory for each namespace.

As with ``ip netns exec``, the task sees the files in its subdirectory instead of those in /etc.
"""

_ANY_PORT = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")
"""The sysctl that is set to 0 so that an unprivileged task can listen on ports such as 80, as it can in a container."""

_NAME_PREFIX = "swarmbus-task-"
_RESOLVER = "resolv.conf"
_OWNER_PREFIX = "# of "
"""The prefix of the first line of resolv.conf, which names the overlay namespace."""


def namespace_name(task: TaskId) -> str:
    return f"{_NAME_PREFIX}{task}"


async def list_attached_tasks(overlay_netns: str) -> tuple[TaskId, ...]:
    """Return the tasks whose namespaces are attached to an overlay namespace."""
    names = namespaces.list_namespaces_with_prefix(_NAME_PREFIX)
    if not names or not namespaces.exists(overlay_netns):
        return ()
    output = await run("ip", "-o", "link", "show", namespace=namespaces.get_namespace_path(overlay_netns))
    tasks = (TaskId(name.removeprefix(_NAME_PREFIX)) for name in names)
    return tuple(task for task in tasks if f" {task_device_name(task)}@" in output)


async def create_task_namespace(request: JoinNetworks, overlay_netns: str, mtu: int, host_address: str) -> str:
    """Create a task's namespace and return its name. The node connects to it from ``host_address``. Idempotent."""
    name, device, overlay_path = (
        namespace_name(request.task_id),
        task_device_name(request.task_id),
        namespaces.get_namespace_path(overlay_netns),
    )
    path = await namespaces.ensure_namespace(name)
    if f" {device}@" not in await run("ip", "-o", "link", "show", namespace=overlay_path):
        commands = f"link add {device} type veth peer name eth0 netns {name}\nlink set {device} mtu {mtu} up\n"
        await run("ip", "-batch", "-", input_text=commands, namespace=overlay_path)
    attachments = list(iter_task_addresses(request))
    routers = {plan.router for _, plan, _ in attachments if ":" in plan.router}
    if routers:
        # Add the router addresses to the task's device. The kernel responds for an IPv6 address only on the device that
        # has it, whereas it responds for an IPv4 address on all devices.
        commands = "".join(f"addr replace {router} dev {device} nodad\n" for router in sorted(routers))
        await run("ip", "-batch", "-", input_text=commands, namespace=overlay_path)
    lines = ["link set lo up", f"link set eth0 mtu {mtu} up"]
    lines += [f"addr replace {address} dev eth0{' nodad' if ':' in address else ''}" for address, _, _ in attachments]
    for address, plan, _ in attachments:
        # Route everything through the router address, which the overlay namespace has on every device.
        lines.append(f"route replace {plan.router} dev eth0 src {address}")
        lines.append(f"route replace {plan.subnet} via {plan.router} dev eth0 src {address}")
    for version in (4, 6):
        outward = [each for each in attachments if ip_address(each[0]).version == version and not each[2]]
        if outward:
            lines.append(f"route replace default via {outward[0][1].router} dev eth0 src {outward[0][0]}")
        elif version == 4:
            # Route the responses to the gateway and to health checks. The overlay namespace drops new connections.
            ipv4_routers = [plan.router for address, plan, _ in attachments if ":" not in address]
            lines += [f"route replace {host_address} via {router} dev eth0" for router in ipv4_routers[:1]]
    await run("ip", "-batch", "-", input_text="\n".join(lines) + "\n", namespace=path)
    await namespaces.call_in_namespace_async(path, lambda: _ANY_PORT.write_text("0"))
    await asyncio.to_thread(_write_resolv_conf, FILES / name, attachments[0][1].router, overlay_netns)
    return name


async def remove(task: TaskId) -> tuple[str, ...]:
    """Remove a task's namespace and return the addresses that it had. Idempotent."""
    name, addresses = namespace_name(task), list[str]()
    if namespaces.exists(name):
        output = json.loads(await run("ip", "-n", name, "-j", "addr", "show", "scope", "global"))
        # Skip entries without "local", because `ip` prints an empty entry for each address that the scope filter
        # excludes.
        addresses = [each["local"] for device in output for each in device.get("addr_info", ()) if "local" in each]
        await namespaces.remove(name)
    await asyncio.to_thread(shutil.rmtree, FILES / name, ignore_errors=True)
    return tuple(addresses)


async def find_exited_tasks(overlay_netns: str) -> tuple[TaskId, ...]:
    """Return the tasks whose namespaces contain no processes. These tasks exited without being cleaned up."""
    return tuple(
        [
            each
            for each in await list_attached_tasks(overlay_netns)
            if not await run("ip", "netns", "pids", namespace_name(each))
        ]
    )


def remove_orphaned_files(overlay_netns: str, files: Path = FILES) -> None:
    """Remove the files of this node's tasks whose namespaces were lost in a host restart. Idempotent."""
    for directory in files.glob(f"{_NAME_PREFIX}*"):
        if not namespaces.exists(directory.name) and _is_owned_by_overlay(directory, overlay_netns):
            shutil.rmtree(directory, ignore_errors=True)


def iter_task_addresses(request: JoinNetworks) -> Iterator[tuple[str, SubnetPlan, bool]]:
    """Yield each address of a task, its subnet, and whether its network is internal."""
    for joined in request.networks:
        for address in joined.addresses:
            for plan in joined.network.subnets:
                if ip_address(address) in ip_network(plan.subnet):
                    yield address, plan, joined.network.internal


def _write_resolv_conf(directory: Path, server: str, overlay_netns: str) -> None:
    """Write a task's resolv.conf.

    The first line records the overlay namespace's name. It identifies the node that owns the file, because several
    nodes can share a host.
    """
    directory.mkdir(parents=True, exist_ok=True)
    (directory / _RESOLVER).write_text(
        f"{_OWNER_PREFIX}{overlay_netns}\n{render_resolv_conf((server,), read_search_domains())}"
    )


def _is_owned_by_overlay(directory: Path, overlay_netns: str) -> bool:
    return read_text_or_empty(directory / _RESOLVER).startswith(f"{_OWNER_PREFIX}{overlay_netns}\n")
