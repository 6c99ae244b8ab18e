"""Remembers, for the current user, how the nodes of each cluster were reached over ssh and which are managers.

The file is separate from the contexts, because commands update it on their own and concurrently. It is a cache: if it
is lost or can't be written, commands still work with the addresses that the user provides. The addresses aren't stored
in the cluster, because host aliases and user names depend on the user's ssh configuration.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.paths import user_config_dir
from swarmbus.kit.wire.codec import prepare_type
from swarmbus.operations.ssh.addresses import NodeLogin, parse_ssh_target

LOGINS_MAX = 10_000
"""The number of nodes to remember. The oldest entries are dropped first."""
_REMOTE_HOST = re.compile(r"(?!127\.|::1$|localhost\b)(?:[A-Za-z0-9][\w.-]*|(?:[0-9A-Fa-f]*:){2,}[0-9A-Fa-f.]*)")
"""Names and addresses that are safe to pass to ssh, and that can refer to another host."""


class KnownCluster(FrozenStruct):
    """The identity and managers of a context's cluster."""

    address: str
    """The context's address. If the context is changed, the entry no longer applies."""
    cluster_id: str = ""
    managers: tuple[NodeLogin, ...] = ()
    """The logins to try, in order."""


class KnownNodes(msgspec.Struct, kw_only=True):
    logins: dict[str, NodeLogin] = {}
    """The login that last worked for each node ID."""
    contexts: dict[str, KnownCluster] = {}

    def get_cluster(self, context: str, address: str) -> KnownCluster:
        known = self.contexts.get(context)
        return known if known is not None and known.address == address else KnownCluster(address=address)

    def remember_login(self, node_id: str, login: NodeLogin) -> None:
        self.logins[node_id] = login
        for oldest in list(self.logins)[:-LOGINS_MAX]:
            del self.logins[oldest]

    def list_manager_logins(self, managers: Sequence[Node], working: NodeLogin) -> tuple[NodeLogin, ...]:
        """Return the logins to try for a cluster's managers, starting with the one that works now.

        For a manager without a remembered login, its address and host name are tried with the working user and port.
        """
        remembered = [self.logins[node.id] for node in managers if node.id in self.logins]
        guessed = [
            working._replace(target=target)
            for node in managers
            if node.id not in self.logins
            for target in guess_targets(list_host_names(node), working.target)
        ]
        return tuple(dict.fromkeys((working, *remembered, *guessed)))


def list_host_names(node: Node) -> tuple[str, ...]:
    """Return a node's address and host name, if they are safe to pass to ssh. The node itself reports them."""
    return tuple(filter(_REMOTE_HOST.fullmatch, dict.fromkeys((node.status.addr, node.description.hostname))))


def guess_targets(hosts: Iterable[str], like: str) -> list[str]:
    """Return ssh targets for hosts, with the user and port of the target ``like``."""
    return [str(parse_ssh_target(like)._replace(host=host)) for host in hosts]


def load_known_nodes() -> KnownNodes:
    return read_json_or_none(_get_path(), prepare_type(KnownNodes)) or KnownNodes()


@contextmanager
def edit_known_nodes() -> Iterator[KnownNodes]:
    """Yield the stored entries under a lock, and save them if they have changed."""
    path, lock = _get_path(), None
    try:
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            lock = os.open(path.parent, os.O_RDONLY)
            fcntl.flock(lock, fcntl.LOCK_EX)
        known = load_known_nodes()
        before = msgspec.json.encode(known)
        yield known
        if (after := msgspec.json.encode(known)) != before:
            with suppress(OSError):
                write_atomic(path, msgspec.json.format(after))
    finally:
        if lock is not None:
            os.close(lock)


def clear_learned_managers(context: str) -> None:
    with edit_known_nodes() as known:
        known.contexts.pop(context, None)


def _get_path() -> Path:
    return Path(user_config_dir(), "ssh-nodes.json")
