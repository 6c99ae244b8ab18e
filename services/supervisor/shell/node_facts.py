"""Holds the node information (``Facts``) that the supervisor sends to its child processes, and decides when to send it.

The facts are the node's identity, role, and address, and the known managers. The node updates them, and the supervisor
API streams them to the children. Every change wakes those streams.

Invariants: a child receives no facts before it is allowed to start, and receives every change after that.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from swarmbus.client.external_ca import read_external_ca
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.messages.method import MANAGER
from swarmbus.kit.messages.supervise import BootstrapOptions, Facts, NodeReport
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, NetworkingConfig
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.core.plan import FEATURE_PROCESSES, can_start_process

UNLOCK_KEYS_MAX = 2


def get_certificate_role(identity: Identity) -> Role:
    return Role.MANAGER if identity.role == MANAGER else Role.WORKER


class NodeFacts:
    def __init__(self, *, certificates: Path, remote_addr: str) -> None:
        self.changes = ChangeNotifier()
        self.identity: Identity | None = None
        self.bootstrapping = False
        self.unlock_keys: tuple[bytes, ...] = ()
        """The cluster's unlock keys, newest first.

        The previous key is kept because the store may still be encrypted with it.
        """
        self.bootstrap_settings = BootstrapOptions()
        """The initial settings for the ca of a new cluster. After bootstrap, the store is authoritative."""
        self.managers: tuple[ManagerPeer, ...] = ()
        self.role_report = NodeReport()
        """The latest report from the cluster that has the role of this node."""
        self.failed_processes: tuple[str, ...] = ()
        self._certificates = certificates
        self._remote_addr = remote_addr
        self._serial = 0
        self._facts = self._build_facts()

    @property
    def role(self) -> Role | None:
        """The role in the certificate, or None before there is one."""
        return None if self.identity is None else get_certificate_role(self.identity)

    @property
    def latest_facts(self) -> Facts:
        return self._facts

    def start_bootstrap(self) -> None:
        """Allow the ca to start without an identity."""
        self.bootstrapping = True
        self.changes.notify_all()

    def set_identity(self, identity: Identity) -> None:
        self.identity = identity
        self.bootstrapping = False
        self._serial += 1
        self._publish()

    def set_remote_addr(self, remote_addr: str) -> None:
        self._remote_addr = remote_addr
        self._publish()

    def set_unlock_key(self, key: bytes, *, drop_older: bool) -> None:
        """Record the store's current unlock key. An empty key means that the store isn't locked."""
        older = () if drop_older else tuple(known for known in self.unlock_keys if known != key)
        self.unlock_keys = (*((key,) if key else ()), *older)[:UNLOCK_KEYS_MAX]
        self.changes.notify_all()

    def set_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        managers = tuple(sorted(managers, key=lambda peer: peer.node_id))
        if managers != self.managers:
            self.managers = managers
            self._publish()

    def get_facts_for_child(self, child: str, ready: frozenset[str]) -> Facts | None:
        """Return the facts for a child, or None if it isn't allowed to start yet."""
        has_identity = self.identity is not None
        can_start = can_start_process(child, has_identity=has_identity, bootstrapping=self.bootstrapping, ready=ready)
        if not can_start:
            return None
        match child:
            case "raft":
                return msgspec.structs.replace(self._facts, unlock_keys=self.unlock_keys)
            case "agent":
                return msgspec.structs.replace(self._facts, failed_processes=self.failed_processes)
            case "ca":
                return msgspec.structs.replace(self._facts, founding=self.bootstrap_settings)
            # Withhold the node's key from a feature's process, which uses only local sockets. Setting
            # ``identity_serial`` to 0 also keeps that process from reading the key file.
            case _ if child in FEATURE_PROCESSES:
                return msgspec.structs.replace(self._facts, node_secret=b"", identity_serial=0)
            case _:
                return self._facts

    def _publish(self) -> None:
        self._facts = self._build_facts()
        self.changes.notify_all()

    def _build_facts(self) -> Facts:
        identity = self.identity
        managers = self.managers
        if identity is not None and self.role is Role.MANAGER:
            me = ManagerPeer(node_id=NodeId(identity.node_id), addr=self._remote_addr, certificate=identity.certificate)
            managers = (*(peer for peer in managers if peer.node_id != me.node_id), me)
        return Facts(
            node_id=NodeId(identity.node_id if identity else ""),
            cluster_id=ClusterId(identity.cluster_id if identity else ""),
            role=self.role or Role.MANAGER,
            certificates_dir=str(self._certificates),
            identity_serial=self._serial,
            not_after=identity.not_after if identity else 0.0,
            node_secret=identity.key.secret if identity else b"",
            remote_addr=self._remote_addr,
            managers=managers,
        )


def build_bootstrap_options(settings: NodeSettings, unlock_key: bytes) -> BootstrapOptions:
    """Return the initial settings of a new cluster. ``unlock_key`` is used only if autolock is enabled."""
    networking = NetworkingConfig()
    if settings.default_addr_pool:
        networking = NetworkingConfig(default_address_pools=settings.default_addr_pool)
    spec = ClusterSpec(
        networking=networking,
        ca=CaConfig(external_cas=tuple(map(read_external_ca, settings.external_ca))),
        auto_lock_managers=settings.autolock,
    )
    return BootstrapOptions(spec=spec, unlock_key=unlock_key if settings.autolock else b"")
