"""Parses the output of ``nft --json list ruleset``, whose format libnftables-json(5) describes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from swarmbus.kit.model.firewall.rules import (
    NAMED_SET,
    UNKNOWN_CONDITION,
    BaseChain,
    Condition,
    Field,
    Rule,
    Verdict,
    build_condition,
)

Ruleset = Sequence[Mapping[str, Any]]

_VERSIONS: Final = {"ip": (4,), "ip6": (6,), "inet": (4, 6)}
_OWN_TABLES: Final = "swarmbus"
"""The prefix of the tables that protect task ports. They never block a published port, and change with every task."""
_DOCKER_TABLE: Final = "docker-bridges"
"""The table of Docker's nftables backend."""
_VERDICTS: Final = {"accept": Verdict.ACCEPT, "drop": Verdict.DROP, "reject": Verdict.DROP, "return": Verdict.RETURN}
_JUMPS: Final = {"jump": Verdict.JUMP, "goto": Verdict.GOTO}
_CONTINUING: Final = frozenset({"counter", "log", "mangle", "notrack", "ct helper", "ct timeout"})
_CONDITIONAL: Final = frozenset({"limit", "quota", "meter", "set", "ct count"})
_PAYLOAD_FIELDS: Final = {
    "dport": Field.PORT,
    "sport": Field.SOURCE_PORT,
    "saddr": Field.SOURCE,
    "daddr": Field.DESTINATION,
    "protocol": Field.PROTOCOL,
    "nexthdr": Field.PROTOCOL,
}
_KEY_FIELDS: Final = {
    ("meta", "l4proto"): Field.PROTOCOL,
    ("meta", "nfproto"): Field.VERSION,
    ("meta", "protocol"): Field.VERSION,
    ("meta", "iif"): Field.DEVICE,
    ("meta", "iifname"): Field.DEVICE,
    ("meta", "pkttype"): Field.DESTINATION_TYPE,
    ("ct", "state"): Field.STATE,
    ("ct", "status"): Field.STATE,
}
_VERSION_NAMES: Final = {"ip": "4", "ipv4": "4", "ip6": "6", "ipv6": "6"}
_TRANSPORTS: Final = frozenset({"tcp", "udp", "udplite", "sctp", "dccp", "icmp", "icmpv6", "igmp", "esp", "ah", "gre"})
_ADDRESS_TYPES: Final = ("ipv4_addr", "ipv6_addr", "ether_addr")


def _list_objects(ruleset: Ruleset, *kinds: str) -> Iterator[Mapping[str, Any]]:
    found = (each[kind] for each in ruleset for kind in kinds if kind in each)
    return (each for each in found if each["family"] in _VERSIONS and not each["table"].startswith(_OWN_TABLES))


def list_needed_sets(ruleset: Ruleset) -> Iterator[tuple[str, str, str, str]]:
    """Yield the kind, family, table, and name of each set or map without addresses. A blocklist can be huge."""
    for kind in ("set", "map"):
        for each in _list_objects(ruleset, kind):
            if not any(name in str(each.get("type")) for name in _ADDRESS_TYPES):
                yield kind, each["family"], each["table"], each["name"]


def has_iptables_rules(ruleset: Ruleset, family: str, table: str) -> bool:
    """Return whether a table uses extensions of iptables, whose options only ``iptables-save`` prints."""
    rules = (each for each in _list_objects(ruleset, "rule") if (each["family"], each["table"]) == (family, table))
    return any("xt" in statement for each in rules for statement in each["expr"])


def list_docker_nat_versions(ruleset: Ruleset) -> set[int]:
    """Return the IP versions for which Docker forwards published ports with DNAT."""
    return {
        *_VERSIONS[each["family"]]
        for each in _list_objects(ruleset, "chain")
        if (each["table"], each["name"]) == ("nat", "DOCKER") or each["table"] == _DOCKER_TABLE
    }


def parse_nftables(ruleset: Ruleset, sets: Ruleset) -> Iterator[BaseChain]:
    """Yield the chains that filter incoming packets. ``sets`` has the sets and maps whose elements were read."""
    elements: dict[tuple[str, str], dict[str, Any]] = {}
    for each in _list_objects(sets, "set", "map"):
        elements.setdefault((each["family"], each["table"]), {})[f"@{each['name']}"] = each.get("elem", [])
    tables: dict[tuple[str, str], dict[str, list[Rule]]] = {}
    for each in _list_objects(ruleset, "chain"):
        tables.setdefault((each["family"], each["table"]), {})[each["name"]] = []
    for each in _list_objects(ruleset, "rule"):
        table = each["family"], each["table"]
        try:
            rules = list(_parse_rule(each["expr"], elements.get(table, {})))
        except LookupError, TypeError, ValueError, AttributeError:
            rules = [Rule((), Verdict.UNKNOWN)]
        tables[table][each["chain"]] += rules
    listed = (each["table"] for each in ruleset if "table" in each)
    # Some versions of nft print garbage for a single flag, so only known flags show that a table isn't dormant.
    dormant = {
        (each["family"], each["name"]) for each in listed if "flags" in each and "owner" not in str(each["flags"])
    }
    for each in _list_objects(ruleset, "chain"):
        table = each["family"], each["table"]
        # Docker's own forward rules admit its published ports, and change with every container.
        is_forward = each.get("hook") == "forward" and "DOCKER" not in tables[table] and table[1] != _DOCKER_TABLE
        is_input = each.get("hook") in {"prerouting", "input"} and table[1] != _DOCKER_TABLE
        if (is_input or is_forward) and each.get("type") == "filter" and table not in dormant:
            chains = {name: tuple(rules) for name, rules in tables[table].items()}
            tool = " ".join(("nft", *table, each["name"]))
            yield BaseChain(each["name"], each.get("policy") == "drop", _VERSIONS[table[0]], tool, chains, each["hook"])


def _parse_rule(statements: Ruleset, sets: Mapping[str, Any]) -> Iterator[Rule]:
    """Yield no rule if the statements don't decide anything, and one for each element of a verdict map."""
    conditions: list[Condition] = []
    for kind, body in (*each.items() for each in statements):
        if kind == "match":
            conditions += _parse_match(body["left"], body["op"], body["right"], sets)
        elif kind in _CONDITIONAL or (kind == "xt" and body and body.get("type") == "match"):
            conditions.append(UNKNOWN_CONDITION)
        elif kind == "vmap" and (entries := _get_elements(body["data"], sets)) is not None:
            for key, verdict in entries:
                yield _build_rule([*conditions, *_parse_match(body["key"], "==", key, sets)], *verdict.copy().popitem())
        elif kind not in _CONTINUING:
            if kind == "reject" and body and body.get("type") in {"icmp", "icmpv6", "tcp reset"}:
                conditions.append(_get_reject_condition(body["type"]))
            yield _build_rule(conditions, kind, body)
            return


def _get_reject_condition(kind: str) -> Condition:
    """Return the condition that a kind of rejection implies, and that nft therefore doesn't print."""
    if kind == "tcp reset":
        return build_condition(Field.PROTOCOL, "tcp")
    return build_condition(Field.VERSION, "4" if kind == "icmp" else "6")


def _build_rule(conditions: Sequence[Condition], kind: str, body: Any) -> Rule:
    if kind in _JUMPS:
        return Rule(tuple(conditions), _JUMPS[kind], body["target"])
    if kind == "continue":
        return Rule((build_condition(Field.UNKNOWN),), Verdict.UNKNOWN)  # A condition without values never matches.
    return Rule(tuple(conditions), _VERDICTS.get(kind, Verdict.UNKNOWN))


def _get_elements(value: Any, sets: Mapping[str, Any]) -> list[Any] | None:
    """Return the alternatives on the right side of a match, or None for a set that wasn't read."""
    if isinstance(value, str) and value.startswith("@"):
        return sets.get(value)
    if isinstance(value, dict) and "set" in value:
        value = value["set"]
    return value if isinstance(value, list) else [value]


def _parse_match(left: Any, operator: str, right: Any, sets: Mapping[str, Any]) -> Iterator[Condition]:
    keys = left.get("concat", [left])
    for protocol in (each.get("payload", {}).get("protocol") for each in (*keys, *left.get("&", [])[:1])):
        if protocol in _VERSION_NAMES:  # A header's field matches only packets that have this header.
            yield build_condition(Field.VERSION, _VERSION_NAMES[protocol])
        elif protocol in _TRANSPORTS:
            yield build_condition(Field.PROTOCOL, protocol)
    fields, elements = tuple(map(_get_field, keys)), _get_elements(right, sets)
    if fields == (Field.PORT,) and operator in {"<", "<=", ">", ">="}:
        ports = {"<": f"0-{right - 1}", "<=": f"0-{right}", ">": f"{right + 1}-65535", ">=": f"{right}-65535"}
        yield build_condition(Field.PORT, ports[operator])
    elif operator not in {"==", "!=", "in"}:
        yield UNKNOWN_CONDITION
    elif elements is None:
        is_source = fields == (Field.SOURCE,)
        yield build_condition(Field.SOURCE, NAMED_SET, is_negated=operator == "!=") if is_source else UNKNOWN_CONDITION
    elif fields == (Field.STATE,) and operator == "!=" and isinstance(right, list):
        yield UNKNOWN_CONDITION  # This compares the state with all flags together, not with each of them.
    else:
        yield Condition(fields, tuple(_parse_element(fields, each) for each in elements), operator == "!=")


def _get_field(key: Mapping[str, Any]) -> Field:
    ((kind, body),) = key.items()
    if kind == "payload" and body.get("protocol") in {"ip", "ip6", "th", *_TRANSPORTS}:
        return _PAYLOAD_FIELDS.get(body["field"], Field.UNKNOWN)
    if kind == "fib" and body["result"] == "type" and "daddr" in body["flags"]:
        return Field.DESTINATION_TYPE
    return _KEY_FIELDS.get((kind, body["key"]), Field.UNKNOWN) if kind in {"meta", "ct"} else Field.UNKNOWN


def _parse_element(fields: Sequence[Field], element: Any) -> tuple[str, ...]:
    if isinstance(element, dict) and "elem" in element:  # An element with a comment, a counter, or a timeout.
        element = element["elem"]["val"]
    values = element["concat"] if len(fields) > 1 else [element]
    return tuple(_format_value(field, value) for field, value in zip(fields, values, strict=True))


def _format_value(field: Field, value: Any) -> str:
    if field is Field.UNKNOWN:
        return ""
    if isinstance(value, dict):
        if "prefix" in value:
            return f"{value['prefix']['addr']}/{value['prefix']['len']}"
        if field not in {Field.PORT, Field.SOURCE_PORT, Field.SOURCE, Field.DESTINATION}:
            raise ValueError("unsupported expression")
        return "-".join(map(str, value["range"]))
    return _VERSION_NAMES.get(value, "") if field is Field.VERSION else str(value)
