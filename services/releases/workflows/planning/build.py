"""Defines the results of a deployment's builds, which the applications feature runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.stack.build import ImageBuildOptions
from swarmbus.spec.stack.file import StackFile


class BuiltApp(FrozenStruct):
    """The facts about a packaged source directory that a deployment prints and records."""

    tag: str
    """The image tag in the cluster. If the files are unchanged, it stays the same, so that no tasks are replaced."""
    summaries: Sequence[str]
    """What each of the application's languages added to the image."""
    warnings: Sequence[str]
    runtimes: str
    """The runtimes in the image, with their versions."""
    advice: Sequence[str]
    """The warnings that later deployments don't repeat."""


Programs = Mapping[ImageBuildOptions, BuiltApp]
"""Packaged applications by their ``build`` options."""


class BuiltImages(NamedTuple):
    """The images of a deployment, which it keeps if it must plan again."""

    file: StackFile
    variables: App
    programs: Programs = {}
    records: Sequence[BuildRecord] = ()

    def is_current(self, file: StackFile, variables: App) -> bool:
        return file.builds == self.file.builds and variables.environment == self.variables.environment

    def add_images(self, file: StackFile) -> StackFile:
        tasks = {
            spec.annotations.name: spec.task for spec in self.file.services if spec.annotations.name in file.builds
        }

        def add_image(spec: ServiceSpec) -> ServiceSpec:
            task = tasks.get(spec.annotations.name)
            return spec if task is None else with_image(spec, task.container.image, task.placement.platforms)

        return replace(file, services=tuple(map(add_image, file.services)))
