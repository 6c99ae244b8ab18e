"""Formats the stored author of a change."""

from __future__ import annotations

import re
from collections.abc import Mapping

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

_USER_ACTOR = compile_lazily(r"user (?P<user>\S+) on (?P<node>.+)")
_ACTOR_WITH_ACCOUNT = compile_lazily(r"(?P<user>user \S+) \((?P<account>.+)\)(?P<node> on .+)", re.DOTALL)


def split_actor(text: str) -> tuple[str, str]:
    """Split an author in the audit log, such as ``user 1000 (al) on n1``, into the actor and the account's name.

    Scripts read the actor, so replies have the name in a separate field. The name never affects the actor.
    """
    found = _ACTOR_WITH_ACCOUNT.fullmatch(text)
    return (text, "") if found is None else (found["user"] + found["node"], found["account"])


def name_actor_node(actor: str, nodes: Mapping[NodeId, str]) -> str:
    """Replace the node ID in the stored author of a change with the node's name, as in ``user 0 on n1``."""
    user, at, node_id = actor.rpartition(" on ")
    return f"{user}{at}{nodes.get(NodeId(node_id)) or node_id}"


def format_actor(actor: str, nodes: Mapping[NodeId, str], account: str = "", *, for_script: bool = False) -> str:
    """Format the author of a change as a swarmbus user (``ana``), or as an account and its host (``root on n1``).

    A UID without a recorded name isn't looked up, because it belongs to another host. Only 0 is the same everywhere.
    """
    if for_script:
        return name_actor_node(actor, nodes)
    if (found := _USER_ACTOR.fullmatch(actor)) is None:
        return " ".join(nodes.get(NodeId(word)) or word for word in actor.split(" "))
    user = found["user"]
    if not user.isdecimal():
        return user
    account = account or ("root" if user == "0" else f"UID {user}")
    return name_actor_node(f"{account} on {found['node']}", nodes)


def parse_actor_user(actor: str) -> str:
    return actor.partition(" on ")[0]
