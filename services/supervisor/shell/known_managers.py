"""Reads and writes ``state.json``, which lists the managers that the node reconnects to after a restart.

The file also stores the mesh port, which gateways use to connect to each other.

Each manager is stored with its certificate, because ZeroMQ's CURVE security requires a server's public key in advance.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from swarmbus.kit.errors import DataLoss
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.route_costs import MESH_PORT
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.supervisor.config import NodeSettings


class _StoredManagerPeer(FrozenStruct):
    node_id: NodeId
    addr: str
    certificate: str


class _StateFile(FrozenStruct):
    managers: tuple[_StoredManagerPeer, ...] = ()
    mesh_port: int = 0
    """The default port for connections from other nodes' gateways, or 0 for any free port.

    It never changes, because a service may publish any other port.
    """


def load_managers(path: Path) -> tuple[ManagerPeer, ...]:
    """Return the managers in the file, or none if the file doesn't exist. Raises DataLoss if it is corrupt."""
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_StateFile)
    except FileNotFoundError:
        return ()
    except msgspec.DecodeError as error:
        raise DataLoss(
            f"{path} is corrupt ({error}): remove it, and start the node once with a manager's address in --join-addr"
        ) from None
    return tuple(
        ManagerPeer(node_id=peer.node_id, addr=peer.addr, certificate=peer.certificate.encode())
        for peer in stored.managers
    )


def default_mesh_port(settings: NodeSettings) -> int:
    """Return a node's default mesh port, which is stored when the node is created."""
    if not settings.has_joined_cluster:
        return MESH_PORT
    try:
        return msgspec.json.decode((settings.state_dir / "state.json").read_bytes(), type=_StateFile).mesh_port
    except OSError, msgspec.DecodeError:  # Ignore the error here, because ``load_managers`` reports it.
        return 0


def save_managers(path: Path, managers: tuple[ManagerPeer, ...], mesh_port: int) -> None:
    peers = tuple(
        _StoredManagerPeer(node_id=peer.node_id, addr=peer.addr, certificate=peer.certificate.decode())
        for peer in managers
    )
    write_atomic(
        path,
        msgspec.json.format(msgspec.json.encode(_StateFile(managers=peers, mesh_port=mesh_port)), indent=2) + b"\n",
    )
