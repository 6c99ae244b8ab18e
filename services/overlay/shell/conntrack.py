"""Ends the flows of local tasks to a task that is gone or has lost its lease, which would otherwise wait indefinitely.

The kernel keeps a UDP client on the same task for as long as the client keeps sending, so its conntrack entry is
deleted. A TCP client is reset when it next sends, because the overlay namespace owns every address that has no task.
A client that only waits for a response sends nothing, so it is prompted to.
"""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

from swarmbus.kit.runtime.host.local_address import get_socket_family
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, find_command_path, run
from swarmbus.kit.runtime.log import Log
from swarmbus.overlay.shell import namespaces

_ENTRY = re.compile(r" src=(\S+) dst=(\S+) sport=(\d+) dport=(\d+) .*?src=(\S+) ")
"""Captures a conntrack entry's client, the address that it connected to, both ports, and the responding address."""
_TCP_HEADER = struct.Struct("!HH8xBBxxH2x")
"""The ports, length, flags, and checksum of a TCP header. All other fields are zero."""
_HEADER_WORDS, _SYN_ACK = 5 << 4, 0x12
_IPV6_FREEBIND = 78


async def reset_flows(netns: str, addresses: Iterable[str]) -> None:
    """End the UDP flows and TCP connections to these addresses.

    If the ``conntrack`` program isn't installed, a UDP flow expires only after 30 seconds of inactivity.
    """
    path = namespaces.get_namespace_path(netns)
    for family in ("ipv4", "ipv6"):
        wanted = {each for each in addresses if (":" in each) == (family == "ipv6")}
        if not wanted or find_command_path("conntrack") is None:
            continue
        list_entries = partial(run, "conntrack", "-L", "-f", family, "-p", namespace=path)
        try:
            # Each delete command scans the whole table, so issue only those that match an entry.
            found = wanted & {each[-1] for each in _ENTRY.findall(await list_entries("udp"))}
            if lines := [f"-D -f {family} -p udp --reply-src {each}\n" for each in found]:
                await run("conntrack", "-R", "-", input_text="".join(lines), namespace=path)
            entries = _ENTRY.findall(await list_entries("tcp", "--state", "ESTABLISHED"))
            if connections := [each[:-1] for each in entries if each[-1] in wanted]:
                await namespaces.call_in_namespace_async(path, partial(_prompt_clients, connections))
        except (SystemCommandFailed, OSError) as error:
            Log("flows").warning("failed to reset flows; clients may stall", cause=str(error))


async def reset_flows_to_former_holders(netns: str, holders: Mapping[str, str]) -> None:
    """End each virtual IP's flows to addresses other than its lease holder's. The new rules must already be loaded.

    Without its conntrack entry, a client's next packet goes to the new holder, or to the namespace if there is none.
    Both respond with a reset, so nothing depends on the former holder's host. Direct connections have other entries.
    """
    if not holders or find_command_path("conntrack") is None:
        return
    path = namespaces.get_namespace_path(netns)
    for virtual, holder in holders.items():
        selection = ("-f", "ipv6" if ":" in virtual else "ipv4", "--orig-dst", virtual)
        try:
            lines = (await run("conntrack", "-L", *selection, namespace=path)).splitlines()
            stale = {line: found for line in lines if (found := _ENTRY.search(line)) and found[5] != holder}
            for address in sorted({found[5] for found in stale.values()}):
                with suppress(SystemCommandFailed):  # The command fails if the entries have expired in the meantime.
                    await run("conntrack", "-D", *selection, "--reply-src", address, namespace=path)
            connections = [
                (found[1], found[2], found[3], found[4])
                for line, found in stale.items()
                if line.startswith("tcp") and " TIME_WAIT " not in line
            ]
            if connections:
                await namespaces.call_in_namespace_async(path, partial(_prompt_clients, connections))
        except (SystemCommandFailed, OSError) as error:
            Log("flows").warning("failed to reset flows; clients may stall", cause=str(error))


def _prompt_clients(connections: Iterable[tuple[str, str, str, str]]) -> None:
    """Make each TCP client send an acknowledgment, which is rejected with a reset if its task is gone.

    A reset can't be sent directly, because it needs the connection's sequence number. However, a client responds to any
    SYN with an acknowledgment, and otherwise ignores it (RFC 5961, section 4.2). A working connection isn't affected.
    """
    for client, server, client_port, server_port in connections:
        header = partial(_TCP_HEADER.pack, int(server_port), int(client_port), _HEADER_WORDS, _SYN_ACK)
        # The checksum is the ones' complement sum of these 16-bit words and of the pseudo-header's protocol and length.
        fields = ip_address(server).packed + ip_address(client).packed + header(0)
        checksum = -(int.from_bytes(fields) + socket.IPPROTO_TCP + _TCP_HEADER.size) % 0xFFFF
        family = get_socket_family(client)
        # Ignore errors, because the client or its network may be gone too.
        with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_TCP) as sock, suppress(OSError):
            if family == socket.AF_INET6:  # Only a route, not a device, gives the address to the namespace.
                sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
            sock.bind((server, 0))
            sock.sendto(header(checksum), (client, 0))
