"""Describes one build of a deployment, whether it runs on this computer or on a node."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec import Struct, field

from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.releases.build_log import BuildLog
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.stack.build_history import fetch_pins
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.build import DockerfileOptions, ImageBuildOptions


class SourceBuild(Struct, frozen=True):
    """A source directory or a Dockerfile to build. The last fields are the arguments of ``package_apps``."""

    build: ImageBuildOptions
    owners: Sequence[ServiceSpec]
    """The services that run it."""
    variables: App
    options: DeployOptions
    existing: Collection[ServiceSpec] = ()
    scope: HintScope | None = None
    log: BuildLog = field(default_factory=BuildLog)
    _pins: dict[bool, dict[str, str]] = field(default_factory=dict)

    @property
    def stack(self) -> str:
        return get_spec_stack(self.owners[0])

    @property
    def is_confined(self) -> bool:
        return all(is_confined(each.task) for each in self.owners)

    @property
    def deploy_command(self) -> str:
        return self.scope.format_deploy_command(self.stack) if self.scope else ""

    async def fetch_pins(self, context: Context, *, needs_trust: bool) -> dict[str, str]:
        if needs_trust not in self._pins:
            self._pins.update(await fetch_pins(context, self.owners, needs_trust=needs_trust))
        return dict(self._pins[needs_trust])


class DockerfileBuild(NamedTuple):
    source: DockerfileOptions
    names: Sequence[str]
    """The image's name for each service that runs it."""
    owners: Sequence[ServiceSpec]
    image_stack: str
    """The stack whose part of the image store receives the image, or empty for the cluster's own store."""
    options: DeployOptions
    log: BuildLog
