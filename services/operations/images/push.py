"""Pushes an image from the local engine to the cluster, and returns the name that nodes pull it by.

The ``images`` service is created if it doesn't exist. If its task runs on this host and the task's directory is
writable, the image is written directly to disk. Otherwise, the image is sent through an exec session, as with
``swarmctl exec``.

An image that belongs to a stack is uploaded to the ``stack-images`` service instead, always through an exec session.
That is the only store that operators can upload to.
"""

from __future__ import annotations

import asyncio
import os
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, aclosing, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import IO, Final, NamedTuple

from msgspec.structs import replace

from swarmbus.addons.images.archive import (
    config_digest_from_archive,
    config_digest_from_manifest,
    find_image,
    is_intact,
    load_archive,
    stream_archive_without_blobs,
)
from swarmbus.addons.images.store import DIGEST, RELATIVE_PATH, BlobStore, StoreFull, store_for_task
from swarmbus.client.build import service_spec
from swarmbus.client.failure_details import add_failure_notes
from swarmbus.client.task_exec import ExecFailed, ExecSession
from swarmbus.kit.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.exec import CHUNK_BYTES_MAX, ExecSource, OpenExec, RunCommand
from swarmbus.kit.messages.images import RegistryImage, StoreTask
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import Platform, PortConfig, ServiceSpec
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.syntax import image_names
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.workloads.restarts import OWN_RECOVERY_S
from swarmbus.kit.model.workloads.stack_image_store import STORE_COMMAND, StoreOperation, build_store_ports
from swarmbus.kit.model.workloads.store_addresses import (
    locate_image,
    map_store_addresses,
)
from swarmbus.kit.model.workloads.system_tasks import ImageStore, classify_system_task
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context
from swarmbus.operations.images.docker_command import ERROR_CHARACTERS_MAX, open_saved_image, run_docker
from swarmbus.operations.system_services import choose_unused_service_name
from swarmbus.operations.task_replacements import explain_failed_start

SERVICE: Final = "images"
ENGINES, NODES = build_store_ports(image_names.CLUSTER_IMAGES_PORT, image_names.CLUSTER_IMAGES_PORT + 1)
POLL_INTERVAL_S: Final = 0.25
OTHER_NODES_TIMEOUT_S: Final = 15.0
"""How long to wait for a second task of a new stack image store, once one is running."""
READY_TIMEOUT_S: Final = 60.0
REPLICATION_TIMEOUT_S: Final = 300.0
"""Timeout for replicating an image to a second node."""
REPLICATION_ATTEMPTS_MAX: Final = 3
"""Maximum number of nodes to try for the second replica."""
PARALLEL_QUERIES: Final = 8
QUERY_TIMEOUT_S: Final = 10.0
"""How long to wait for a node's reply to whether it has an image."""


class ImageUploadSource(NamedTuple):
    """An image or application to store on the nodes."""

    image_id: str
    opened: Callable[[], AbstractContextManager[IO[bytes]]]
    """Opens a new stream of the archive on each call."""
    prepare: Callable[[Container[str]], Awaitable[None]] | None = None
    """Set if the content must be fetched before ``opened`` is called. It receives the digests that it can skip."""
    deferred: frozenset[str] = frozenset()
    """The layers that ``prepare`` creates from files on this host, if it fetches nothing."""


class StreamedImage(NamedTuple):
    """An image that a task has. Its ID must be the digest of its configuration."""

    image_id: str
    export: OpenExec
    """A command that reads the ID and the digests to skip, and prints the result of ``iter_compressed_chunks``."""
    node_id: NodeId | None
    """The task's node, if it can pipe the image to its own store. Any other store gets it through this process."""
    prepare: None = None


_Source = ImageUploadSource | StreamedImage


class UploadRejected(FailedPrecondition):
    """An image store task failed to store an upload."""


class _UploadTarget(NamedTuple):
    """The cluster's own image store, or one stack's part of the stack image store."""

    tasks: Sequence[StoreTask]
    port: int
    """The port from which nodes pull images."""
    peers_port: int = 0
    stack: str = ""

    def build_command(self, operation: StoreOperation, *digest: str) -> tuple[str, ...]:
        """Return the command that runs an operation in one of the tasks."""
        if self.stack:
            return *STORE_COMMAND, operation.value, self.stack, *digest
        if operation is StoreOperation.MANIFEST:
            return "cat", f"{RELATIVE_PATH}/{digest[0]}"
        port = (str(self.peers_port),) if operation is StoreOperation.FETCH else ()
        return "swarmctl", "image", operation.value, *port, *digest


def _ignore_notification(_: Container[str] | None) -> None:
    """The default ``notify`` callback, which does nothing."""


def build_image_store_spec(name: str = SERVICE) -> ServiceSpec:
    """Return the spec of the image store, a global service that only the local node and its peer tasks can reach."""
    ports = (f'{{{{.Task.Port "{port.name}"}}}}' for port in (ENGINES, NODES))
    command = (*image_names.SERVE_IMAGES, *ports, str(NODES.published_port))
    spec = service_spec(name, command=command, replicas=None, ports=(ENGINES, NODES))
    # Disable isolation, because the store must write its images to a directory that outlives the task.
    container = replace(spec.task.container, isolation="none")
    return declare_system_task(replace_task(spec, container=container), ImageStore())


async def choose_push_stack(context: Context, image: str) -> str:
    """Return the stack that an image belongs to if the user names none. It is empty for an admin."""
    if not await context.is_operator():
        return ""
    permitted = await context.get_permitted_stacks()
    names = list(
        filter(image_names.is_stack_name, permitted or (image_names.split_image(image)[0].rpartition("/")[2],))
    )
    if len(names) != 1:
        hint = f"choose one of your stacks: {', '.join(permitted)}" if permitted else ""
        raise InvalidArgument.at("--stack", "is required, because an operator's image belongs to a stack", hint=hint)
    return names[0]


PushedImage = tuple[tuple[str, ...], RegistryImage]


async def push_image(context: Context, image: str, *names: str, stack: str) -> PushedImage:
    """Push an image to the cluster. Return the cluster's reference for each of its names, and the resolved image.

    If ``stack`` is given, the image belongs to that stack. Raises a SwarmError.
    """
    # Inspect the image first, so that the image store service isn't created if the image doesn't exist.
    described = await run_docker("image", "inspect", "--format", "{{.Id}} {{.Os}} {{.Architecture}}", image)
    image_id, os_name, architecture = described.split()
    image_id = f"sha256:{image_id.removeprefix('sha256:')}"
    port, digest = await upload_image(
        context,
        ImageUploadSource(image_id, partial(open_saved_image, _get_single_image_reference(image, image_id))),
        stack=stack,
    )
    found = RegistryImage(digest=digest, platforms=(Platform(os=os_name, architecture=architecture),))
    return tuple(build_cluster_image_reference(each, port, stack) for each in (image, *names)), found


async def upload_image(
    context: Context,
    source: _Source,
    *,
    notify: Callable[[Container[str] | None], None] = _ignore_notification,
    stack: str,
) -> tuple[int, str]:
    """Upload an image to the cluster's image store. Return the port at which nodes pull it, and its digest.

    If there is a second node, the image is replicated to it, so that losing one node doesn't lose the image. Before the
    upload starts, ``notify`` is called with the layers that the first node already has, or with None if the node has
    the whole image. If ``stack`` is given, the image is stored in that stack's part of the store. Raises a SwarmError.
    """
    target = await (_open_stack_store(context, stack) if stack else _open_cluster_store(context))
    is_remote = stack or isinstance(source, StreamedImage)
    local = None if is_remote else _find_local_image_store(context.client.socket, target.tasks)
    local_node = None if local is None else local[0].node_id
    candidates = _order_tasks(target.tasks, source.node_id if isinstance(source, StreamedImage) else local_node)
    if isinstance(source, ImageUploadSource) and source.prepare and not source.deferred and len(candidates) > 1:
        candidates = await _put_holders_first(context, source, target._replace(tasks=candidates), local)
    digest = None
    while digest is None:
        task, *candidates = candidates
        try:
            store = None if local is None or task is not local[0] else local[1]
            digest = await _upload_to_task(context, source, target, task, store, notify)
        except SwarmError as error:
            if not candidates or not isinstance(error, UploadRejected | ResourceExhausted):
                # A store that keeps failing runs just long enough to be selected.
                tasks = context.client.tasks.list(Filters(id_prefixes=(task.id,)))
                await add_failure_notes(error, tasks, context.client.last_log_lines)
                raise
            name = await _get_task_node_name(context, task)
            context.output.print_to_stderr(f"warning: upload to {name} failed, trying another node: {error}")
    await _replicate_image(context, source, target._replace(tasks=candidates[:REPLICATION_ATTEMPTS_MAX]), digest)
    return target.port, digest


async def name_stored_image(context: Context, located: str) -> str:
    """Return the name to put in specs for an image that was uploaded. ``located`` has the store's address and a digest.

    An image keeps a name with a port while a service has it, because another name would replace that service's tasks.
    """
    services = await context.client.services.list()
    addresses = map_store_addresses(services)
    address, _, path = located.partition("/")
    for image in sorted(service.spec.task.container.image for service in services):
        is_same_store = image_names.parse_registry_host(locate_image(image, addresses)) == address
        if is_same_store and image_names.get_store_key(image) == image_names.get_store_key(located):
            return f"{image_names.parse_registry_host(image)}/{path}"
    if not (await context.client.clusters.get()).migrated:  # A manager can return to 0.5.0, which needs the port.
        return located
    return image_names.without_store_port(located)


async def copy_image_to_stack(context: Context, image: str, stack: str) -> str:
    """Copy an uploaded image to a stack's part of the store, within the cluster, and return its reference there.

    An image of an external registry is returned unchanged. An operator can copy only between their own stacks. Raises a
    SwarmError.
    """
    if not image_names.is_in_builtin_registry(image) or image_names.find_image_stack(image) == stack:
        return image
    target, copies, failure = await _open_stack_store(context, stack), 0, ""
    image = locate_image(image, map_store_addresses(await context.client.services.list()))
    # The order is that of ``upload_image``, so that the next upload finds these layers.
    for task in sorted(target.tasks, key=lambda each: each.node_id)[: 1 + REPLICATION_ATTEMPTS_MAX]:
        try:
            async with asyncio.timeout(REPLICATION_TIMEOUT_S):
                code, _, output = await context.client.exec.run(
                    task.id, target.build_command(StoreOperation.COPY, image)
                )
        except (TimeoutError, Unavailable, NotFound) as error:
            code, output = 1, (str(error) or "timed out").encode()
        if code:
            reason = output.decode(errors="replace").strip().removeprefix("error: ")[:ERROR_CHARACTERS_MAX]
            failure = f"{await _get_task_node_name(context, task)}: {reason}"
        elif (copies := copies + 1) == 2:
            break
    if not copies:
        raise FailedPrecondition(f"cannot copy {image_names.format_image(image)} to stack {stack} on {failure}")
    repository, tag, digest = image_names.split_image(image)
    path = repository.split("/", 2 if image_names.find_image_stack(image) else 1)[-1]
    name = build_cluster_image_reference(f"{path}:{tag}", target.port, stack)
    return await name_stored_image(context, f"{name}@{digest}")


async def copy_image_to_cluster(context: Context, image: str) -> None:
    """Copy a stack's image to the cluster's own store, so that an upload finds its layers. Raises a SwarmError.

    The caller must trust the image's digest, against which the store verifies the content.
    """
    target = await _open_cluster_store(context)
    local = _find_local_image_store(context.client.socket, target.tasks)
    task = _order_tasks(target.tasks, None if local is None else local[0].node_id)[0]
    name, _, digest = image_names.split_image(locate_image(image, map_store_addresses(())))
    port, _, repository = name.partition(":")[2].partition("/")
    fetch = target._replace(peers_port=int(port)).build_command(StoreOperation.FETCH, digest)
    code, _, output = await context.client.exec.run(task.id, (*fetch, "--repository", repository))
    if code:
        reason = output.decode(errors="replace").strip().removeprefix("error: ")[:ERROR_CHARACTERS_MAX]
        raise FailedPrecondition(f"cannot copy {image_names.format_image(image)} to the cluster's store: {reason}")


def _order_tasks(tasks: Sequence[StoreTask], first: NodeId | None) -> list[StoreTask]:
    """Return a stable order, the image's own node first, so that an upload goes to a node with the unchanged layers."""
    return sorted(tasks, key=lambda each: (each.node_id != first, each.node_id))


async def _put_holders_first(
    context: Context, source: _Source, target: _UploadTarget, local: tuple[StoreTask, BlobStore] | None
) -> list[StoreTask]:
    """Order the tasks so that the content isn't fetched if any node has the image. Unresponsive tasks come last."""
    has_image: dict[StoreTask, bool | None] = {}

    async def query(task: StoreTask) -> None:
        if local is not None and task is local[0]:
            has_image[task] = bool(await asyncio.to_thread(find_image, local[1], source.image_id))
            return
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                command = target.build_command(StoreOperation.HELD, source.image_id)
                code, output, _ = await context.client.exec.run(task.id, command)
            has_image[task] = code == 0 and output.startswith(b"sha256:")
        except TimeoutError, SwarmError:
            has_image[task] = None

    for tasks in batched(target.tasks, PARALLEL_QUERIES, strict=False):
        await asyncio.gather(*map(query, tasks))
        if any(has_image.values()):
            break
    return sorted(target.tasks, key=lambda task: (True, False, None).index(has_image.get(task, False)))


async def _replicate_image(context: Context, source: _Source, target: _UploadTarget, digest: str) -> None:
    """Replicate an image to the first of the target's tasks that can store it. If none can, the first copy remains."""
    failed: tuple[StoreTask, str] | None = None
    for task in target.tasks:
        try:
            async with asyncio.timeout(REPLICATION_TIMEOUT_S):
                fetch = target.build_command(StoreOperation.FETCH, digest)
                code, _, _ = await context.client.exec.run(task.id, fetch)
                # The fetch failed. In some clusters, nodes can't fetch from each other, so upload the image directly.
                if code:
                    await _upload_to_task(context, source, target, task, None, _ignore_notification)
        except TimeoutError:
            failed = (task, "timed out")
            break  # Stop here, because the other nodes would time out too.
        except SwarmError as error:
            failed = (task, str(error))
        else:
            return
    if failed is not None:
        name = await _get_task_node_name(context, failed[0])
        context.output.print_to_stderr(
            f"warning: only one node has this upload so far; replication to {name} failed: {failed[1]}"
        )


async def _get_task_node_name(context: Context, task: StoreTask) -> str:
    return (await context.fetch_node_names()).get(task.node_id, "a node")


def _get_single_image_reference(image: str, image_id: str) -> str:
    """Return a reference to exactly one image. Given a name without a tag, ``docker save`` exports all tags."""
    _, tag, digest = image_names.split_image(image)
    return image if tag or digest or image_id.startswith(f"sha256:{image}") else f"{image}:{image_names.DEFAULT_TAG}"


def build_cluster_image_reference(image: str, port: int, stack: str) -> str:
    repository, tag, _ = image_names.split_image(image)
    repository = repository.removeprefix(f"{image_names.parse_registry_host(image)}/")
    repository = f"{image_names.encode_stack_name(stack)}/{repository}" if stack else repository
    return f"{LOOPBACK}:{port}/{repository}:{tag or image_names.DEFAULT_TAG}"


async def _open_stack_store(context: Context, stack: str) -> _UploadTarget:
    """Return a stack's part of the stack image store, which the leader creates if necessary."""
    if not image_names.is_stack_name(stack):
        raise InvalidArgument.at("stack", "is not a valid stack name", stack)
    started_at = context.clock.monotonic()
    while True:
        found = await context.client.images.open_stack_store()
        waited_s = context.clock.monotonic() - started_at
        if len(found.tasks) > 1 or (found.tasks and (not found.starting or waited_s > OTHER_NODES_TIMEOUT_S)):
            return _UploadTarget(found.tasks, image_names.STACK_IMAGES_PORT, stack=stack)
        if waited_s > (OWN_RECOVERY_S if found.failure else READY_TIMEOUT_S):
            cause = found.failure and f" ({found.failure})"
            error = FailedPrecondition(
                f"the store for the images of stacks has no running task{cause}: ask an admin to run `swarmctl why stack-images`"
            )
            await explain_failed_start(context, error, "stack-images")
            raise error
        await asyncio.sleep(POLL_INTERVAL_S)


async def _open_cluster_store(context: Context) -> _UploadTarget:
    """Return the cluster's own image store, and create it if necessary."""
    if await context.is_operator():
        raise PermissionDenied(
            "only admins can upload to the cluster's own image store, which a native process without isolation confined needs"
        )
    services = context.client.services
    existing = await services.list()
    stores = (each for each in existing if isinstance(classify_system_task(each.spec), ImageStore))
    service = min(stores, key=lambda each: each.meta.created_at, default=None)
    if service is None:
        name = choose_unused_service_name(existing, SERVICE)
        context.output.print_to_stderr(f"creating service {name}, which stores images for all nodes")
        service = await services.create(build_image_store_spec(name))
    if not (tasks := await _list_running_tasks(context, service)):
        await services.wait(service.id, timeout_s=READY_TIMEOUT_S, stable_s=0.0)
        tasks = await _list_running_tasks(context, service)
    if not tasks:
        raise FailedPrecondition(f"service {service.name} has no running task")
    return _UploadTarget(tasks, _get_published_port(service, ENGINES), _get_published_port(service, NODES))


async def _list_running_tasks(context: Context, service: Service) -> Sequence[StoreTask]:
    """Return the service's running tasks, excluding those on nodes that are down."""
    tasks = await context.list_service_tasks(service)
    running = (task for task in tasks if is_task_serving(task))
    return [StoreTask(id=task.id, node_id=task.node_id or NodeId("")) for task in running]


def _get_published_port(service: Service, wanted: PortConfig) -> int:
    """Return the published number of one of the service's ports, which may differ from the default."""
    ports = service.spec.endpoint.ports
    found = next((port.published_port for port in ports if port.name == wanted.name), 0)
    if not found:
        raise FailedPrecondition(f"service {service.name} publishes no port {wanted.name!r}")
    return found


async def _upload_to_task(
    context: Context,
    source: _Source,
    target: _UploadTarget,
    task: StoreTask,
    store: BlobStore | None,
    notify: Callable[[Container[str] | None], None],
) -> str:
    """Upload an image to a task unless the task already has it, and return the manifest digest.

    ``store`` is the task's image store if this process can write to it directly.
    """
    if store is not None and isinstance(source, ImageUploadSource):
        await asyncio.to_thread(store.open)
        known = await asyncio.to_thread(find_image, store, source.image_id)
        stored = None if known else await _list_reusable_blobs(store, source)
        notify(stored)
        if stored is not None and source.prepare is not None:
            await source.prepare(stored)
        if known:
            return known
        load = partial(_load_into_local_store, store, source, context.output.print_to_stderr)
        # The node may have freed space since, or deleted a layer that it reported.
        with suppress(StoreFull, InvalidArgument):
            return await asyncio.to_thread(load)
        if source.prepare is not None:
            await source.prepare(frozenset())
        return await asyncio.to_thread(load)
    code, output, _ = await context.client.exec.run(task.id, target.build_command(StoreOperation.HELD, source.image_id))
    # The output has the image's digest and then the task's layers.
    known, *held = output.decode(errors="replace").splitlines() if code == 0 and output else [""]
    notify(None if known else frozenset(held))
    if not known:
        try:
            known = await _upload_via_exec(context, source, target, task, frozenset(held))
        except UploadRejected:
            # The node may have freed space since, or deleted a layer that it reported.
            known = await _upload_via_exec(context, source, target, task, frozenset())
    await _verify_digest(context, source, target, task, known)
    return known


async def _list_reusable_blobs(store: BlobStore, source: ImageUploadSource) -> frozenset[str]:
    """Return the digests in a local store, without the corrupt layers that this upload can replace."""
    stored = frozenset(await asyncio.to_thread(store.list_digests))
    layers = list(stored & source.deferred)
    results = await asyncio.gather(*(asyncio.to_thread(is_intact, store.directory / each) for each in layers))
    return stored - {each for each, is_good in zip(layers, results, strict=True) if not is_good}


async def _verify_digest(
    context: Context, source: _Source, target: _UploadTarget, task: StoreTask, digest: str
) -> None:
    """Raise UploadRejected unless the digest that a task returned identifies the uploaded image.

    All nodes run the image with this digest, and a compromised worker could return the digest of another image.
    """
    if not DIGEST.fullmatch(digest):
        raise FailedPrecondition(f"service {SERVICE} returned an invalid digest: {digest[:ERROR_CHARACTERS_MAX]}")
    _, manifest, _ = await context.client.exec.run(task.id, target.build_command(StoreOperation.MANIFEST, digest))
    config = config_digest_from_manifest(manifest, digest)
    if config == source.image_id:
        return
    # With the containerd image store, the engine's image ID isn't the config digest, so compare with the config in the
    # archive.
    if (
        not config
        or isinstance(source, StreamedImage)
        or config != await asyncio.to_thread(_read_config_digest, source)
    ):
        raise UploadRejected("the stored image does not match the uploaded image")


def _read_config_digest(source: ImageUploadSource) -> str:
    with source.opened() as archive:
        return config_digest_from_archive(archive)


def _load_into_local_store(store: BlobStore, source: ImageUploadSource, warn: Callable[[str], None]) -> str:
    with source.opened() as archive:
        return load_archive(store, archive, warn)


async def _upload_via_exec(
    context: Context, source: _Source, target: _UploadTarget, task: StoreTask, held: frozenset[str]
) -> str:
    """Send a task the layers that it lacks, and return the output of its upload command.

    Raises UploadRejected with that command's error message if it fails.
    """
    if source.prepare is not None:
        await source.prepare(held)
    action = RunCommand(argv=target.build_command(StoreOperation.TAKE), input=True)
    output = {stream: bytearray() for stream in LogStream}
    failures: list[Exception] = []
    async with AsyncExitStack() as stack:
        chunks: Iterator[bytes] | AsyncGenerator[bytes]
        piped = None
        if isinstance(source, ImageUploadSource):
            chunks = iter_compressed_chunks(stack.enter_context(source.opened()), held)
        else:
            request = "\n".join((source.image_id, *held)).encode()
            if task.node_id == source.node_id:
                piped = ExecSource.of(source.export)
                chunks = iter((request,))
            else:
                chunks = await stack.enter_async_context(aclosing(_relay_image(context, source, request)))
        async with context.client.exec.open(task.id, action, source=piped) as session, TaskOwner("image") as owner:
            owner.spawn("archive", _send_chunks(chunks, session, failures.append))
            async for chunk in session.output():
                output[chunk.stream] += chunk.data[:ERROR_CHARACTERS_MAX]
                del output[chunk.stream][CHUNK_BYTES_MAX:]
            if failures:
                raise failures[0]
        stdout, stderr = (output[x].decode(errors="replace").strip() for x in (LogStream.STDOUT, LogStream.STDERR))
        if (warning := stdout if session.exit_code else stderr) and warning.isprintable():
            context.output.print_to_stderr(warning)
        if session.exit_code:
            raise UploadRejected(stderr.removeprefix("error: "))
    return stdout


async def _relay_image(context: Context, source: StreamedImage, request: bytes) -> AsyncGenerator[bytes]:
    pending = b""
    async with context.client.exec.open(source.export.task_id, source.export.act) as session:
        await session.send_all(request)
        async for chunk in session.output():
            if chunk.stream is LogStream.STDOUT:
                pending += chunk.data
            while len(pending) >= CHUNK_BYTES_MAX:  # Each chunk costs a round trip to the store.
                yield pending[:CHUNK_BYTES_MAX]
                pending = pending[CHUNK_BYTES_MAX:]
    if session.exit_code != 0:
        kind = FailedPrecondition if session.exit_code == 1 else ExecFailed
        raise kind(f"cannot read image {source.image_id} from the build: exit code {session.exit_code}")
    yield pending


def _find_local_image_store(control_socket: str, tasks: Sequence[StoreTask]) -> tuple[StoreTask, BlobStore] | None:
    """Return the local node's task and its image store, or None if this process can't write to the store."""
    state_dir = Path(control_socket).resolve().parent  # The default socket is a symlink to the node's socket.
    started = ((task, state_dir / "worker" / "process" / task.id / "work") for task in tasks)
    return next(((task, store_for_task(each)) for task, each in started if os.access(each, os.W_OK)), None)


def iter_compressed_chunks(archive: IO[bytes], held: frozenset[str]) -> Iterator[bytes]:
    """Yield the compressed chunks to upload."""
    compressor = zlib.compressobj(1, wbits=31)
    whole = iter(partial(archive.read, CHUNK_BYTES_MAX), b"")
    for data in stream_archive_without_blobs(archive, held) if held else whole:
        yield compressor.compress(data)
    yield compressor.flush()


async def _send_chunks(
    chunks: Iterator[bytes] | AsyncGenerator[bytes], session: ExecSession, fail: Callable[[Exception], None]
) -> None:
    """Send an archive, and report the error if it can't be read. The store then rejects the truncated stream."""
    try:
        await session.send_all(chunks)
    except (OSError, SwarmError) as error:
        fail(error)
        with suppress(SwarmError):  # The output stream gives the reason.
            await session.close_input()
