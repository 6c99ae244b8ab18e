"""Finds the firewall chains that block traffic from tasks on overlay networks to external networks.

In nftables, one chain can drop a packet that another chain accepts, so a swarmbus rule can't override other chains.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from swarmbus.kit.model.firewall.rules import DEVICE_PREFIX
from swarmbus.kit.model.status.remedy import Remedy, host_script, suggest
from swarmbus.kit.model.typed_data.report_types import is_valid_chain

_IPTABLES_CHAIN: Final = "ip filter FORWARD"
"""The overlay process adds its own exception to this chain when it starts."""
_BLOCKING_VERDICTS: Final = {"drop", "reject"}


def list_blocking_chains(ruleset: list[dict[str, Any]], *, has_ipv6: bool = False) -> Iterator[str]:
    """Yield the path of each nftables forward chain that drops packets by default and has no exception for swarmbus.

    A chain is assumed to have an exception if any rule in its table mentions a swarmbus network device. ``has_ipv6`` is
    set if a task forwards IPv6 packets through the host.
    """
    rules = [each["rule"] for each in ruleset if "rule" in each]
    for chain in (each["chain"] for each in ruleset if each.get("chain", {}).get("hook") == "forward"):
        if chain["family"] == "ip6" and not has_ipv6:
            continue
        table = (chain["family"], chain["table"])
        table_rules = [each for each in rules if (each["family"], each["table"]) == table]
        last: list[dict[str, Any]] = next(
            (each["expr"] for each in reversed(table_rules) if each["chain"] == chain["name"]), []
        )
        is_blocking = chain.get("policy") == "drop" or (bool(last) and set(last[0]) <= _BLOCKING_VERDICTS)
        if is_blocking and f'"{DEVICE_PREFIX}'.encode() not in msgspec.json.encode(table_rules):
            yield " ".join((*table, chain["name"]))


def build_forwarding_report(ruleset: list[dict[str, Any]]) -> tuple[str, ...]:
    return tuple(each for each in list_blocking_chains(ruleset) if each != _IPTABLES_CHAIN and is_valid_chain(each))


def explain_blocked_forwarding(chain: str) -> tuple[str, Remedy]:
    """Return the problem, and the remedy for root."""
    problem = f"firewall chain {chain} blocks forwarding: tasks on overlay networks cannot reach external networks"
    if "firewalld" in chain:
        trust = f"firewall-cmd --permanent --zone=trusted --add-interface={DEVICE_PREFIX}+"
        return problem, host_script(f"{trust} && firewall-cmd --reload", backticks=False)
    rules = (f"nft insert rule {chain} {side} '\"{DEVICE_PREFIX}*\"' accept" for side in ("iifname", "oifname"))
    script = host_script(" && ".join(rules), backticks=False)
    return problem, suggest(script, "; then add the same rules to the firewall's configuration file")
