"""Plans the image pulls that precede a migration, and finds the registry logins that it would drop. Does no I/O.

A node pulls an image by running a one-off task with it. The task has none of the service's data, and doesn't run its
command. The leader removes such a task if the client is killed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.steps import Action, Difference, ImportStep
from swarmbus.kit.model import specs
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.security.registry_logins import get_login, get_login_host
from swarmbus.kit.model.security.stored_logins import RegistryLogin, get_image_registry
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import RestartCondition, TaskState
from swarmbus.kit.model.status.reasons import ReasonCode, describe_reason
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.syntax.image_names import without_digest
from swarmbus.kit.model.workloads.constraints import format_platform, is_platform_compatible
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL


class Pull(Struct, frozen=True):
    """The image of a service that a node must have."""

    spec: specs.ServiceSpec
    node: Node
    is_required: bool = True
    """False if the node may lack the image, because it may be a local build and the tasks can stay on their hosts."""

    @property
    def image(self) -> str:
        return self.spec.task.container.image

    @property
    def exclusion(self) -> str:
        """The constraint that keeps a service off the node."""
        return f"node.hostname!={self.node.description.hostname}"

    def __str__(self) -> str:
        return f"{without_digest(self.image)} on {self.node.name}"


class Pulled(Struct, frozen=True):
    """The node has the image."""


class PullFailure(Struct, frozen=True):
    why: str


def plan_pulls(
    steps: Iterable[ImportStep],
    services: Mapping[str, specs.ServiceSpec],
    nodes: Collection[Node],
    current_hosts: Mapping[str, set[str]],
) -> list[Pull]:
    """Return one pull for each image and each node on which a migrated service may run it.

    ``current_hosts`` has the hosts of each service's tasks in Docker Swarm.
    """
    pulls: dict[tuple[str, str], Pull] = {}
    for step in (each for each in steps if each.action is Action.MIGRATE):
        spec, current = services[step.name], current_hosts[step.name].intersection(step.hosts)
        image = spec.task.container.image
        # Docker Swarm adds a digest to each image that it finds in a registry.
        can_stay = bool(current) and "@" not in image and isinstance(spec.mode, specs.Replicated)
        for node in (x for x in nodes if x.description.hostname in step.hosts and is_node_ready(x)):
            platforms, own = spec.task.placement.platforms, format_platform(node.description.platform)
            is_compatible = not platforms or any(is_platform_compatible(each, own) for each in platforms)
            if is_compatible and spec.mode != specs.Replicated(replicas=0):
                pull = Pull(spec, node, is_required=not can_stay or node.description.hostname in current)
                if pull.is_required > pulls.setdefault((image, node.id), pull).is_required:
                    pulls[image, node.id] = pull
    return [pulls[key] for key in sorted(pulls)]


def exclude_nodes(step: ImportStep, missing: Iterable[Pull]) -> ImportStep:
    """Keep a service off the nodes that lack its image. A task that is rejected there would fail the verification."""
    if step.action is not Action.MIGRATE:
        return step
    service = step.get_service()
    image = service.template.image
    own = (each for each in missing if each.image == image and each.node.description.hostname in step.hosts)
    return replace(step, service=service.with_constraints((*service.constraints, *(each.exclusion for each in own))))


def build_pull_spec(pull: Pull, name: str) -> specs.ServiceSpec:
    labels = {STACK_LABEL: pull.spec.annotations.labels[STACK_LABEL], ONE_OFF_LABEL: pull.spec.annotations.name}
    container = specs.ContainerSpec(
        image=pull.image,
        registry_auth=get_login(pull.spec),
        command=("true",),
        health_check=specs.HealthCheck(test=("NONE",)),
        stop_signal="SIGKILL",
    )
    task = specs.TaskSpec(
        container=container,
        restart=specs.RestartPolicy(condition=RestartCondition.NONE),
        placement=specs.Placement(constraints=(f"node.id=={pull.node.id}",)),
    )
    return specs.ServiceSpec(
        annotations=specs.Annotations(name=name, labels=labels), task=task, mode=specs.ReplicatedJob()
    )


def get_pull_result(tasks: Sequence[Task]) -> Pulled | PullFailure | None:
    """Return a pull's result, or None while it is in progress.

    A task that fails to start has its image, which may lack the program ``true``.
    """
    for task in tasks:
        reason = get_status_reason(task.status)
        if reason.code is ReasonCode.IMAGE_UNAVAILABLE and task.status.state.terminal:
            return PullFailure(reason.detail or "the image is unavailable")
        if task.status.state in {TaskState.STARTING, TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED}:
            return Pulled()
        if task.status.state.terminal:
            return PullFailure(describe_reason(reason) or "the node did not finish the pull")
    return None


def may_need_login(spec: specs.ServiceSpec, logins: Iterable[RegistryLogin]) -> bool:
    """Return whether a service has no login for an image from a registry. Docker Hub also denies local images."""
    image, stacks = spec.task.container.image, {"", spec.annotations.labels.get(STACK_LABEL)}
    has_login = get_login(spec) or any(x.registry == get_image_registry(image) and x.stack in stacks for x in logins)
    return not has_login and (bool(get_login_host(image)) or "@" in image)


def list_missing_logins(services: Iterable[specs.ServiceSpec], private_images: Collection[str]) -> Iterator[Difference]:
    """Yield each registry that requires a login, if a service would have none for it."""
    images: dict[str, set[str]] = {}
    for spec in services:
        if (image := spec.task.container.image) in private_images and not get_login(spec):
            images.setdefault(get_image_registry(image), set()).add(without_digest(image))
    for host, names in sorted(images.items()):
        text = (
            f"registry {host} requires a login for {', '.join(sorted(names))}, and Docker Swarm "
            "doesn't export its own, so a node could not pull after a failover"
        )
        yield Difference(text, (f"swarmctl registry login {host}",))
