"""Messages with which a client gets a build task, and stores the image that the task has built."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta

from swarmbus.kit.messages.method import MANAGERS, Owner, declare_leader_call
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.value import Value

EXPORT_COMMAND: Final = ("python3", "-P", "-m", f"{__package__}.export")
START_TIMEOUT_S: Final = 80.0
DURATION_S_MAX: Final = 3600.0
"""How long a build can occupy a node."""


class BuildKind(StrEnum):
    SOURCE = "source"
    DOCKERFILE = "dockerfile"


class BuildNeeds(Value):
    stack: str
    is_trusted: bool = False
    """Whether no operator may influence the build, which then has its own cache. This requires an admin."""
    is_confined: bool = False
    """Whether the image of a trusted build goes to the stack's store like any other, instead of the cluster's own."""
    kind: BuildKind = BuildKind.SOURCE
    architectures: tuple[str, ...] = ()
    """The acceptable architectures of the node, such as ``x86_64``. Empty accepts any."""
    constraints: tuple[str, ...] = ()
    """The application's placement constraints. Only a node that is labeled as a builder is exempt."""
    memory: int = 0
    """The memory limit in bytes, or 0 for as much as is safe."""
    secrets: tuple[str, ...] = ()
    """Names of secrets, with or without the stack's prefix. Each is mounted under the name that is given here."""


class StartBuildRequest(Value):
    """Request a build task. The client repeats the request until the task runs, or it loses its place in the queue."""

    ticket: Annotated[str, Meta(max_length=64)]
    """A random ID that the client chooses for the build."""
    needs: BuildNeeds


class BuildStatus(Value):
    task_id: TaskId | None = None
    """Set once the task is running."""
    node_name: str = ""
    memory_bytes: int = 0
    waits_for: str = ""
    """The reason that the build is queued."""
    unsupported: str = ""
    """The reason that no node can build."""
    failure: str = ""
    """The reason that the task has stopped, or did not start."""
    is_temporary: bool = False
    """Whether a later attempt can succeed despite ``unsupported`` or ``failure``."""


class FinishBuildRequest(Value):
    """Remove the caller's build task, or leave the queue. The reply is the build's last status."""

    ticket: str
    has_died: bool = False
    """Whether the program stopped unexpectedly, so that the leader waits briefly for the node to report why."""


class StoreImageRequest(Value):
    """Copy an image from the caller's build task to the image store. The client repeats this until it has a digest."""

    ticket: str
    image_id: Annotated[str, Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]


class ImageTransfer(Value):
    """The arguments of the job that copies an image from a build task to a stack's store."""

    task_id: TaskId
    image_id: str
    stack: str
    node_id: NodeId | None
    """The task's node, unless it runs 0.5.0."""


class StoredImage(Value):
    port: int = 0
    digest: str = ""
    notes: tuple[str, ...] = ()
    interruption: str = ""
    """The reason that the upload stopped. As an error, it would make the connection repeat the request."""


START_BUILD = declare_leader_call("control.start_build", StartBuildRequest, BuildStatus, Owner.DISPATCHER, MANAGERS)
FINISH_BUILD = declare_leader_call("control.finish_build", FinishBuildRequest, BuildStatus, Owner.DISPATCHER, MANAGERS)
STORE_BUILD_IMAGE = declare_leader_call(
    "control.store_build_image", StoreImageRequest, StoredImage, Owner.DISPATCHER, MANAGERS
)
