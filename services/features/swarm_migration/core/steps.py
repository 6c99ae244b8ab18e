"""The steps of a plan, and the verdicts that lead to them."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, StrEnum, auto

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.specs import ConfigSpec, NetworkSpec, SecretSpec
from swarmbus.kit.model.value import FrozenStruct


class Action(Enum):
    CREATE = auto()
    LABEL = auto()
    """Add the labels that a node lacks."""
    SKIP = auto()
    """Leave the object as it is."""
    BLOCK = auto()
    """The object can't be imported or moved. One such step prevents the move of a whole stack."""
    MIGRATE = auto()
    """Stop a service in Docker Swarm, and start it in this cluster."""
    RESTORE = auto()
    """Stop a service in this cluster, and start it in Docker Swarm."""
    STAY = auto()
    """A service keeps running in this cluster, although its stack returns."""


class Kind(StrEnum):
    """The type of object that a step is about."""

    NODE = "node"
    NETWORK = "network"
    CONFIG = "config"
    SECRET = "secret"
    SERVICE = "service"
    JOB = "job"
    CONTAINER = "container"
    PORT = "port"


class Obstacle(Struct, frozen=True):
    """A check's verdict against moving a service. A check that passes returns None."""

    why: str
    """The problem and its remedy."""


class ImportStep(FrozenStruct):
    action: Action
    kind: Kind
    name: str
    why: str = ""
    spec: NetworkSpec | ConfigSpec | SecretSpec | None = None
    service: DockerSpec | None = None
    """The service's spec. It is converted only after the objects that it refers to exist in this cluster."""
    labels: dict[str, str] = {}
    warnings: tuple[str, ...] = ()
    waits_for_docker: bool = False
    """Whether the service can't start while the Docker Swarm service runs."""
    hosts: tuple[str, ...] = ()
    """The hosts on which a migrated service can run."""

    @property
    def is_blocked(self) -> bool:
        return self.action is Action.BLOCK

    @property
    def is_addition(self) -> bool:
        """Whether the step only adds an object or labels to this cluster."""
        return self.action in {Action.CREATE, Action.LABEL}

    def get_service(self) -> DockerSpec:
        assert self.service is not None, "a step that creates or moves a service has its spec"
        return self.service

    def block(self, obstacle: Obstacle) -> ImportStep:
        return replace(self, action=Action.BLOCK, why=obstacle.why)

    def warn(self, *warnings: str) -> ImportStep:
        return replace(self, warnings=(*self.warnings, *warnings))


class Difference(Struct, frozen=True):
    """Something that one cluster has, and that a stack loses by moving to the other."""

    text: str
    commands: tuple[str, ...] = ()
    """The shell commands that remove the difference, in order."""


def check_not_blocked(steps: Iterable[ImportStep]) -> None:
    """Raise FailedPrecondition if a step prevents a stack's move."""
    if blocked := [f"{step.kind} {step.name}" for step in steps if step.is_blocked]:
        raise FailedPrecondition(
            f"the stack cannot be moved, because of {', '.join(blocked)}",
            hint="fix the problems above, and run the command again",
        )
