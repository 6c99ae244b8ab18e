"""The part of a feature that adds keys to stack files. Like the rest of the parser, it performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import FrozenStruct

if TYPE_CHECKING:
    from swarmbus.spec.stack.secret_changes import ObjectDeployStep
    from swarmbus.spec.stack.yaml_nodes import YamlElement


class ServiceProvider(FrozenStruct):
    """A key that makes an entry under ``services`` an object that a feature provides, instead of a service.

    The core reads only the entry's ``profiles`` and ``extends``. ``depends_on`` attaches other services to the object.
    """

    key: str
    noun: str
    """The type of the object, as a plan shows it. Services store it, so it can't change."""
    read: Callable[[YamlElement], Any]
    """Returns the settings of the whole entry."""
    scalar_field: str
    """The field that the key sets if its value is a scalar instead of a mapping."""
    planner: str
    """The name of the module that plans such objects. Only a deployment or a rollback that uses one imports it."""
    app_setup: str = ""
    """The name of the module that creates the databases that an application lacks, if these objects are databases."""


class ProvidedService(FrozenStruct):
    """An entry that has the key of a ``ServiceProvider``."""

    noun: str
    name: str
    """The entry's name in the file."""
    settings: Any
    is_selected: bool = True
    """False if the entry is in a profile that isn't enabled."""


class VolumeExtension(FrozenStruct):
    """A key of a top-level volume, which adds steps to a deployment. They run after the services are changed."""

    key: str
    read: Callable[[YamlElement | None, str], Any]
    """Returns the settings for the volume with this name, or None if there are none."""
    planner: str
    """The name of a module that implements ``StepPlanner``. Only a deployment imports it."""
    runner: str
    """The name of a module that implements ``StepRunner``. The leader imports it, so it must not import the parser."""


class StepPlanner(Protocol):
    async def plan_steps(
        self, context: Any, settings: Iterable[Any], services: Iterable[ServiceSpec], planned_secrets: Collection[str]
    ) -> tuple[ObjectDeployStep, ...]:
        """Return the steps to show in the plan. ``planned_secrets`` lists the secrets that the deployment creates."""

    def encode_steps(self, settings: Iterable[Any], services: Iterable[ServiceSpec]) -> bytes:
        """Return the input of ``apply_steps``, or no bytes if there is no work. Later versions must accept it."""


class StepRunner(Protocol):
    async def apply_steps(self, context: Any, encoded: bytes) -> None:
        """Apply the steps. A new leader may repeat this call, and ``encoded`` is untrusted input."""


class StackPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "stack_keys"

    service_providers: tuple[ServiceProvider, ...] = ()
    volume_extensions: tuple[VolumeExtension, ...] = ()
    builder: str = ""
    """The name of the module that handles ``build``. Only a stack file with that key imports it."""


@cache
def list_service_providers() -> tuple[ServiceProvider, ...]:
    return tuple(*part.service_providers for part in load_parts(StackPart))


@cache
def list_volume_extensions() -> tuple[VolumeExtension, ...]:
    return tuple(*part.volume_extensions for part in load_parts(StackPart))
