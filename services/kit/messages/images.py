"""Messages that resolve an image reference to its current digest.

A user calls ``RESOLVE``. The leader's dispatcher has no Docker engine, so it sends an ``ImageQuestion`` on the session
stream of a manager that has one. That engine queries the registry, using its configured mirrors, certificates, and
hostnames, and the agent reports the result with ``REPORT_RESULT``.

``OPEN_STACK_STORE`` creates the service that stores the images of stacks, unless it exists, and lists its tasks.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import MANAGERS, Empty, Owner, declare_leader_call, declare_node_report
from swarmbus.kit.model.ids import NodeId, QuestionId, TaskId
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.value import Value


class ResolveImage(Value):
    """Resolve an image reference to its current digest."""

    image: str
    registry_auth: str = ""
    """The registry credentials, in the format of ``ContainerSpec.registry_auth``.

    If this is empty or rejected, the logins of the stack, the cluster, and the node's user apply.
    """
    stack: str = ""


class RegistryImage(Value):
    """An image as its registry describes it."""

    digest: str
    media_type: str = ""
    size_bytes: int = 0
    """The size of the manifest, excluding the layers."""
    platforms: tuple[Platform, ...] = ()


class ImageQuestion(Value):
    """The dispatcher's request that an agent resolve an image."""

    question_id: QuestionId
    image: str
    registry_auth: str = ""
    other_auths: tuple[str, ...] = ()
    """The credentials to try in turn if ``registry_auth`` is rejected."""
    checks_login: bool = False
    """Whether to check ``registry_auth`` against the registry that it names, instead of resolving ``image``."""
    checks_registry: bool = False
    """Whether an operator chose the registry, which then must not resolve to a loopback or link-local address."""


class ImageResult(Value):
    """The result of resolving an image, as reported by a node's Docker engine."""

    question_id: QuestionId
    found: RegistryImage | None = None
    error: str = ""
    """The reason that the image wasn't found."""
    is_missing: bool = False
    """Whether the registry responded that it doesn't have the image, and the node doesn't have it either."""
    local_digests: tuple[str, ...] | None = None
    """Set if the node has an image with the name, and there is no registry to query or it is unreachable.

    These are the digests that the node's image has in registries. An image that was built or loaded has none.
    """
    is_login_rejected: bool = False
    """For ``checks_login``, whether ``error`` is the registry's rejection. Without an error, the login is valid."""


class StoreTask(Value):
    """A running task of an image store."""

    id: TaskId
    node_id: NodeId


class StackStore(Value):
    """The service that stores the images of stacks. Users upload to its tasks through exec sessions."""

    tasks: tuple[StoreTask, ...] = ()
    starting: int = 0
    """The number of tasks that aren't running yet."""
    failure: str = ""
    """The last task's error, if the tasks keep failing on every node."""


OPEN_STACK_STORE = declare_leader_call("image.open_stack_store", Empty, StackStore, Owner.DISPATCHER, MANAGERS)
RESOLVE = declare_leader_call("image.resolve", ResolveImage, RegistryImage, Owner.DISPATCHER, MANAGERS)
REPORT_RESULT = declare_node_report("image.answer", ImageResult, Empty)
