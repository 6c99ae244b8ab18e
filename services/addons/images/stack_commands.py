"""Runs the operations that a user's upload needs in a task of the ``stack-images`` service.

The leader checks the arguments (``permissions/images``). The input is untrusted, and no part of it is used as a path.
"""

from __future__ import annotations

import resource
import signal
import sys
from random import Random
from typing import IO, Final, assert_never

from swarmbus.addons.images.archive import find_image, load_archive
from swarmbus.addons.images.peer_downloads import PeerBlobDownloader
from swarmbus.addons.images.server import MANIFEST_BYTES_MAX
from swarmbus.addons.images.space_requests import AgentSocket
from swarmbus.addons.images.stack_store import StackBlobStore, locate_store, read_configured_limit
from swarmbus.addons.images.store import ABANDONED_AFTER_S, DIGEST
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.model.syntax.image_names import STACK_PEERS_PORT, is_in_builtin_registry, is_stack_name, split_image
from swarmbus.kit.model.workloads.stack_image_store import StoreOperation
from swarmbus.kit.runtime.clock import Clock

MEMORY_BYTES_MAX: Final = 512 << 20
"""An archive can request a lot of memory, such as for the dictionary of its compression."""
TIMEOUT_S: Final = int(ABANDONED_AFTER_S * 0.9)
"""An operation is killed before its temporary file counts as abandoned, which would release the file's reservation."""


def run_store_operation(operation: str, stack: str, digest: str, shared_with: str, clock: Clock) -> bytes:
    """Limit this process, run an operation on the node's store, and return its output. Raises a SwarmError."""
    if operation not in set(StoreOperation):
        raise InvalidArgument.at("operation", f"must be one of {', '.join(StoreOperation)}", operation)
    if not is_stack_name(stack):
        raise InvalidArgument.at("stack", "is not a valid stack name", stack)
    signal.alarm(TIMEOUT_S)
    if resource.getrlimit(resource.RLIMIT_DATA)[1] == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    root = locate_store()
    store = StackBlobStore(
        root,
        stack,
        shared_with=shared_with,
        limit_bytes=read_configured_limit(),
        request_space=AgentSocket(root.parent).request_space,
    )
    return apply_operation(store, StoreOperation(operation), digest, sys.stdin.buffer, clock)


def apply_operation(
    store: StackBlobStore, operation: StoreOperation, digest: str, archive: IO[bytes], clock: Clock
) -> bytes:
    """Run an operation on a stack's blobs, and return its output. Only ``TAKE`` reads ``archive``."""
    if operation not in {StoreOperation.TAKE, StoreOperation.COPY} and not DIGEST.fullmatch(digest):
        raise InvalidArgument.at("digest", "must be a SHA-256 digest", digest)
    match operation:
        case StoreOperation.MANIFEST:
            path = store.find_blob_path(digest)
            if path is None or path.stat().st_size > MANIFEST_BYTES_MAX:
                raise NotFound(f"stack {store.stack} has no image {digest} on this node")
            return path.read_bytes()
        case StoreOperation.HELD:
            lines = [find_image(store, digest), *store.list_digests()]
        case StoreOperation.TAKE:
            lines = [load_archive(store, archive)]
        case StoreOperation.FETCH:
            PeerBlobDownloader(store, STACK_PEERS_PORT, clock, Random(), store.directory.name).download_image(digest)
            lines = [digest]
        case StoreOperation.COPY:
            lines = [_copy_image(store, digest, clock)]
        case _:
            assert_never(operation)
    return "".join(f"{line}\n" for line in lines).encode()


def _copy_image(store: StackBlobStore, image: str, clock: Clock) -> str:
    """Download an image from the registry in its name, and return its digest."""
    name, _, digest = split_image(image)
    port, _, repository = name.partition(":")[2].partition("/")
    if not (is_in_builtin_registry(image) and port.isdecimal()):
        raise InvalidArgument.at("image", "must be in one of the cluster's image stores", image)
    PeerBlobDownloader(store, int(port), clock, Random(), repository).download_image(digest)
    return digest
