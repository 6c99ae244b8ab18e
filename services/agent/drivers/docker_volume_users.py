"""Lists the containers on a Docker engine that aren't this node's tasks, with their mounts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from swarmbus.agent.core.volume_locks import ContainerMount, EngineMounts, ForeignContainer
from swarmbus.agent.drivers.docker_spec import TASK_LABEL
from swarmbus.agent.drivers.docker_state import ContainerSummary, LocalVolume, parse_engine_timestamp
from swarmbus.kit.model.networking.engine_names import NODE_LABEL

if TYPE_CHECKING:
    from swarmbus.agent.drivers.api import DriverContext
    from swarmbus.agent.drivers.docker import DockerEngineClient

_SWARM_LABEL = "com.docker.swarm."


async def list_foreign_mounts(engine: DockerEngineClient, context: DriverContext) -> EngineMounts:
    """Return the engine's volumes and foreign containers. Raises Temporary or EngineError."""
    volumes = {each.name: _get_data_directory(each) for each in await engine.list_local_volumes()}
    containers = [
        await _describe_container(engine, each, volumes, context)
        for each in await engine.list_containers()
        if each.mounts and not (TASK_LABEL in each.labels and each.labels.get(NODE_LABEL) == context.node_id)
    ]
    return EngineMounts(volumes=volumes, containers=tuple(containers))


def _get_data_directory(volume: LocalVolume) -> str:
    """Return the host directory that holds a volume's data. Several volumes can be bound to the same one."""
    options = volume.options or {}
    is_bound = "bind" in options.get("o", "") and options.get("device", "").startswith("/")
    return options["device"] if is_bound else volume.path


async def _describe_container(
    engine: DockerEngineClient, found: ContainerSummary, volumes: dict[str, str], context: DriverContext
) -> ForeignContainer:
    service = found.labels.get(f"{_SWARM_LABEL}service.name", "")
    # Only the status text has the time of the exit. Use it to skip the request for all but the most recent exits.
    is_recent = service and found.state == "exited" and "second" in found.status
    seen = await engine.inspect(found.id) if is_recent else None
    return ForeignContainer(
        id=found.id,
        name=found.name,
        state=found.state,
        mounts=tuple(
            ContainerMount(path=volumes.get(each.name, each.source), is_writable=each.is_writable)
            for each in found.mounts or ()
        ),
        service=service,
        # The name of a global service's task has the node ID where other tasks have their slot.
        is_global=f".{found.labels.get(f'{_SWARM_LABEL}node.id')}." in found.name,
        swarmbus_node=found.labels.get(NODE_LABEL, "") if TASK_LABEL in found.labels else "",
        exited_s_ago=None if seen is None else context.clock.wall() - parse_engine_timestamp(seen.state.finished_at),
    )
