"""Opens the repositories of volumes and databases: their secrets, their backup store, and the task that reads them.

A backup store is a service that stores backups in a directory on a node.
"""

from __future__ import annotations

import secrets
from collections.abc import Container, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple

from swarmbus.client.build import service_spec
from swarmbus.features.volume_backups.records import (
    ACCESS,
    BACKUP_SERVER_SECRET,
    KEY,
    RECOVERY_KEY,
    STORE,
)
from swarmbus.features.volume_backups.spec.destinations import (
    STORE_VOLUME,
    NodeDestination,
    parse_destination,
)
from swarmbus.features.volume_backups.system_tasks import (
    BackupStore,
)
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, NotFound, Problem, reject
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.objects import Node, Secret, Service, get_allocated_ports
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import (
    Annotations,
    IngressConfig,
    Mount,
    PortConfig,
    SecretReference,
    SecretSpec,
)
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.workloads.manager_tasks import constrain_to_managers
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.operations.context import Context
from swarmbus.operations.system_services import (
    build_service_name,
    choose_unused_service_name,
    with_secrets,
)
from swarmbus.operations.temporary_tasks import TemporaryTask, open_temporary_task, run_temporary_task

PORT: Final = "backups"
FIRST_PORT: Final = 4260
"""The default port of a backup store."""
_READ_KEY: Final = TaskCall[None, bytes](command=("sh", "-c", f'cat "$SWARMBUS_SECRETS_DIR/{KEY}"'))
READY_TIMEOUT_S: Final = 60.0


class BackupRepository(NamedTuple):
    """The location of a volume's backups."""

    repository: str
    where: tuple[str, ...]
    """The destination arguments: the location and, for a directory on a node, the port of its backup store."""
    given: tuple[SecretReference, ...]
    image: str = ""
    """The runtime with restic, or empty for the restic of the node."""

    @property
    def arguments(self) -> tuple[str, ...]:
        """The last arguments of every program that opens the repository."""
        return self.repository, *self.where

    def name_secrets(self, variables: Container[str]) -> dict[str, str]:
        """Return the exact name of each variable's secret, for which a user may have typed an ID."""
        return {each.target.name: each.secret_name for each in self.given if each.target.name in variables}


async def open_repository(
    context: Context, name: str, to: str | None, given: Mapping[str, str], *, creates_key: bool, image: str = ""
) -> BackupRepository:
    """Return the repository ``name`` at a valid destination. ``given`` has the names of its credentials' secrets.

    For a directory on a node, this creates the backup store if needed. Without ``to``, it only resolves the secrets.
    """
    references = await fetch_credentials(context, given, "--secret")
    key, is_new = (
        await ensure_generated_secret(context, KEY) if creates_key else (await _require_encryption_key(context), False)
    )
    if is_new:
        context.output.print_to_stderr(
            "backups are encrypted: run `swarmctl volume key` and store the key safely, in case the cluster is lost"
        )
    references.append(build_secret_reference(key, KEY))
    where: tuple[str, ...] = (to,) if to else ()
    if to and isinstance(destination := parse_destination(to), NodeDestination):
        secret, _ = await ensure_generated_secret(context, BACKUP_SERVER_SECRET)
        references.append(build_secret_reference(secret, BACKUP_SERVER_SECRET))
        where += (str(get_backup_store_port(await ensure_backup_store(context, destination, references[-1]))),)
    return BackupRepository(name, where, tuple(references), image)


def open_reader(
    context: Context, repository: BackupRepository, name: str, action: str
) -> AbstractAsyncContextManager[TemporaryTask]:
    """Start a task for the calls of ``core/listings.py``. It can open every repository that has the same secrets."""
    spec = with_secrets(service_spec(build_service_name("list-backups", name), command=("true",)), repository.given)
    if any(each.target.name in {ACCESS, RECOVERY_KEY} for each in repository.given):
        spec = constrain_to_managers(spec)  # The task can read all of the cluster's repositories.
    return open_temporary_task(context, replace_container(spec, image=repository.image), action)


async def ensure_generated_secret(context: Context, name: str) -> tuple[Secret, bool]:
    """Get or create a randomly generated cluster secret. Return the secret and whether it was created."""
    try:
        return await context.client.secrets.get(name), False
    except NotFound:
        spec = SecretSpec(annotations=Annotations(name=name), data=secrets.token_urlsafe(32).encode())
        try:
            return await context.client.secrets.create(spec), True
        except AlreadyExists:
            return await context.client.secrets.get(name), False


async def read_encryption_key(context: Context) -> str:
    """Return the backup encryption key.

    No API returns secret data, so a temporary task reads the key. The key never appears in a log or an argument.
    """
    key = build_secret_reference(await _require_encryption_key(context), KEY)
    spec = with_secrets(service_spec("backup-key-inspection", command=("true",)), [key])
    return (await run_temporary_task(context, spec, _READ_KEY, "read the backup key")).decode()


async def fetch_credentials(context: Context, given: Mapping[str, str], path: str) -> list[SecretReference]:
    """Return a reference to the secret of each variable. Raises InvalidArgument about ``path`` if one is missing."""
    missing, found = [], []
    for variable, name in given.items():
        try:
            found.append(build_secret_reference(await context.client.secrets.get(name), variable))
        except NotFound:
            hint = f"`swarmctl secret create {name} FILE`"
            missing.append(Problem(path=path, reason="refers to a secret that does not exist", value=name, hint=hint))
    reject(missing)
    return found


async def _require_encryption_key(context: Context) -> Secret:
    try:
        return await context.client.secrets.get(KEY)
    except NotFound as error:
        error.add_note(
            "get the key with `swarmctl volume key` on the cluster that created the backups, then run `swarmctl "
            f"secret create {KEY} FILE`"
        )
        raise


async def ensure_backup_store(context: Context, destination: NodeDestination, store_secret: SecretReference) -> Service:
    """Return the backup store for a directory on a node, and create the store if it doesn't exist."""
    client = context.client
    node = await client.nodes.get(destination.node)
    services = await client.services.list()
    found = find_backup_store(services, node, destination)
    if found is not None:
        return found
    port = PortConfig(name=PORT, target_port=FIRST_PORT, ingress=IngressConfig(addresses=(LOOPBACK,)))
    name = choose_backup_store_name(services, node, destination)
    context.output.print_to_stderr(
        f"creating service {name}, which stores backups in {destination.path} on {node.name}"
    )
    has_volume = destination.path == STORE_VOLUME
    directory = "{{.Task.Volume}}/repositories" if has_volume else destination.path
    spec = service_spec(
        name,
        command=(*STORE, f'{{{{.Task.Port "{PORT}"}}}}', directory),
        ports=(port,),
        constraints=(f"node.id=={node.id}",),
    )
    if has_volume:
        mount = Mount(type=MountType.VOLUME, source=f"backups-{node.id}", target="/backup-store")
        spec = replace_container(spec, mounts=(mount,))
    kind = BackupStore(node_id=node.id, path=destination.path)
    created = await client.services.create(declare_system_task(with_secrets(spec, [store_secret]), kind))
    await client.services.wait(created.id, timeout_s=READY_TIMEOUT_S, stable_s=0.5)
    return await client.services.get(created.id)


def find_backup_store(services: Iterable[Service], node: Node, destination: NodeDestination) -> Service | None:
    """Return the backup store for a directory on a node, or None if there isn't one."""
    wanted = BackupStore(node_id=node.id, path=destination.path)
    return next((each for each in services if classify_system_task(each.spec) == wanted), None)


def choose_backup_store_name(services: Iterable[Service], node: Node, destination: NodeDestination) -> str:
    return choose_unused_service_name(services, build_service_name("backups", f"{node.name}{destination.path}"))


def get_backup_store_port(service: Service) -> int:
    """Return the port at which every node can reach a backup store."""
    ports = get_allocated_ports(service)
    found = next((port.published_port for port in ports if port.name == PORT), 0)
    if not found:
        raise FailedPrecondition(f"service {service.name} publishes no port {PORT!r}")
    return found
