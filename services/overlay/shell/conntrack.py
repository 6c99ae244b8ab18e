"""Deletes conntrack entries so that UDP clients are routed to another task when theirs is gone.

The kernel keeps a UDP client on the same task for as long as the client keeps sending. TCP connections are left alone,
because they close on their own.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, find_command_path, run
from swarmbus.kit.runtime.log import Log
from swarmbus.overlay.shell import namespaces

_REPLY_SOURCE = re.compile(r" src=\S+ .* src=(\S+) ")
"""Captures the reply source address of a conntrack entry.

An entry has two ``src`` fields: the client's, then the responder's.
"""


async def reset_udp_flows(netns: str, addresses: Iterable[str]) -> None:
    """Delete the conntrack entries of the UDP flows to these addresses.

    If the ``conntrack`` program isn't installed, a flow expires only after 30 seconds of inactivity.
    """
    path = namespaces.get_namespace_path(netns)
    for family in ("ipv4", "ipv6"):
        wanted = {each for each in addresses if (":" in each) == (family == "ipv6")}
        if not wanted or find_command_path("conntrack") is None:
            continue
        try:
            # Each delete command scans the whole table, so issue only those that match an entry.
            output = await run("conntrack", "-L", "-f", family, "-p", "udp", namespace=path)
            lines = [
                f"-D -f {family} -p udp --reply-src {each}\n" for each in wanted & set(_REPLY_SOURCE.findall(output))
            ]
            if lines:
                await run("conntrack", "-R", "-", input_text="".join(lines), namespace=path)
        except SystemCommandFailed as error:
            Log("datagrams").warning("failed to reset UDP flows; clients may stall", cause=str(error))
