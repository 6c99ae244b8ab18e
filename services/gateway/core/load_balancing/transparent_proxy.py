"""Builds nftables rules for transparent proxying, in which the gateway connects to tasks from the client's address.

This applies to tasks on the local node. A task replies to the client's address, so the reply would normally leave the
host. To prevent that, the gateway sets a firewall mark on its outgoing packets. The rules then set a conntrack mark on
the connection, and copy that mark to replies from containers and from the host. A routing rule delivers the marked
replies locally.
"""

from __future__ import annotations

import zlib

from swarmbus.gateway.core.load_balancing.nftables_rules import table_name

_FIRST_MARK = 0x5B000000
"""The lowest firewall mark that the gateway uses. The value avoids the bits that other software uses."""
_NODES_PER_HOST = 128


def reply_firewall_mark(node_id: str) -> int:
    """Return the firewall mark for replies on transparent connections. It is also their routing table's number."""
    return _FIRST_MARK + 2 * (zlib.crc32(node_id.encode()) % _NODES_PER_HOST)


def client_firewall_mark(node_id: str) -> int:
    """Return the firewall mark for packets that the gateway sends from a client's address."""
    return reply_firewall_mark(node_id) + 1


def reply_nftables_table_name(node_id: str) -> str:
    return f"{table_name(node_id)}_answers"


def build_nftables_script(node_id: str) -> str:
    """Return an nftables script that recreates the node's table of rules for marking replies."""
    name, outgoing_mark, incoming_mark = (
        reply_nftables_table_name(node_id),
        hex(client_firewall_mark(node_id)),
        hex(reply_firewall_mark(node_id)),
    )
    restore_mark = f"ct direction reply ct mark {incoming_mark} meta mark set {incoming_mark}"
    return f"""table inet {name}
delete table inet {name}
table inet {name} {{
  chain from_containers {{
    type filter hook prerouting priority -150; policy accept;
    {restore_mark}
  }}
  chain from_here {{
    type route hook output priority -150; policy accept;
    meta mark {outgoing_mark} ct mark set {incoming_mark}
    {restore_mark}
  }}
}}
"""
