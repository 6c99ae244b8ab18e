"""Reads both clusters, and creates imported objects in this one."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.import_plan import find_dependencies
from swarmbus.features.swarm_migration.core.steps import ImportStep, Kind
from swarmbus.features.swarm_migration.workflows.source import DockerSwarm
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.security.secret_fingerprints import SALT_BYTES, compute_fingerprint, with_fingerprint
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ConfigSpec, NetworkSpec, NodeSpec, SecretSpec
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_secrets_and_configs, select_current_versions


class OwnSocket(Exception):
    """The socket that should be Docker's serves the Docker API of this cluster."""


async def fetch_clusters(
    context: Context, source: DockerSwarm, *, with_volumes: bool = True
) -> tuple[DockerSwarmState, Cluster]:
    docker, view = source.read_state(), await _fetch_volume_placement_state(context)
    if docker.hosts.keys() & view.nodes.keys():
        raise OwnSocket
    services = {each.name: each for each in await context.client.services.list()}
    ids, found = await fetch_object_ids(context), await context.client.tasks.list_with_specs()
    return docker, Cluster(
        view=view,
        ids=ids,
        services=services,
        tasks=found.tasks,
        specs=found.specs,
        volume_options=source.read_volume_options() if with_volumes else {},
    )


async def _fetch_volume_placement_state(context: Context) -> StoreState:
    """Return the objects that determine where a service with a local volume runs."""
    client, state = context.client, StoreState()
    volumes = (each.volume for each in await client.volumes.list_local())
    objects: tuple[Object, ...] = (await client.clusters.get(), *await client.nodes.list(), *volumes)
    for sequence, each in enumerate(objects, start=1):
        result, _ = state.apply(Transaction(client="import", sequence=sequence, at=0.0, ops=(create(each),)))
        assert result.conflict is None, "objects from one store don't conflict"
    return state


async def fetch_object_ids(context: Context) -> dict[tuple[str, str], str]:
    """Return the IDs of this cluster's objects, by type and name."""
    client = context.client
    return {
        **{(Kind.NETWORK, each.name): each.id for each in await client.networks.list()},
        **{(Kind.SERVICE, each.name): each.id for each in await client.services.list()},
        **{key: each.id for key, each in select_current_versions(await list_secrets_and_configs(client)).items()},
    }


def with_secret_values(
    source: DockerSwarm, docker: DockerSwarmState, cluster: Cluster, names: Collection[str]
) -> DockerSwarmState:
    """Read the secrets that the named services, or else all services, need and this cluster lacks."""
    specs = (each.spec for each in docker.services if not names or each.name in names)
    needed = find_dependencies(specs, {}) - cluster.ids.keys()
    secrets = [each for each in docker.secrets if (Kind.SECRET, each.name) in needed]
    values = {each.name: value for each in secrets if (value := source.read_secret(each, docker.tasks))}
    is_mounted = any(*each.iter_files(docker.tasks) for each in secrets if each.name not in values)
    return replace(docker, secret_values=values, node_id=source.read_node_id() if is_mounted else "")


async def apply_step(
    context: Context, step: ImportStep, ids: dict[tuple[str, str], str], networks: dict[str, str]
) -> None:
    """Apply a step, and add its object to ``ids``. A service gets only these objects, which the plan has checked."""
    client, key = context.client, (step.kind, step.name)
    match step.spec:
        case NetworkSpec() as network:
            ids[key] = (await client.networks.create(network)).id
        case ConfigSpec() as config:
            ids[key] = (await client.configs.create(config)).id
        case SecretSpec() as secret:
            # Without a fingerprint, the first deployment would rotate the secret to the same value.
            salt = SystemIds().generate_secret("salt", SALT_BYTES)
            ids[key] = (
                await client.secrets.create(with_fingerprint(secret, compute_fingerprint(secret.data, salt)))
            ).id
        case None if step.kind is Kind.NODE:

            def add_labels(spec: NodeSpec) -> NodeSpec:
                labels = {**step.labels, **spec.annotations.labels}
                return replace_labels(spec, labels)

            await client.nodes.update(step.name, add_labels)
        case None:
            await client.services.create(step.get_service().convert(ids, networks))
