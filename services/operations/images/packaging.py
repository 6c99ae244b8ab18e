"""Turns a source directory into an application image: prepares its languages, runs its build, and packs the result."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.images.app_image import PackedApplication, pack_files
from swarmbus.operations.images.build_step import list_build_commands, list_built_files, run_build
from swarmbus.operations.images.go import prepare_go
from swarmbus.operations.images.node.language import prepare_node
from swarmbus.operations.images.python.language import prepare_python
from swarmbus.operations.images.toolchain import BuildRequest, Language, Toolchain

LANGUAGES: Final[tuple[Language, ...]] = (prepare_node, prepare_go, prepare_python)
"""The supported languages. In each phase of a build, their commands run in this order."""
PLACEHOLDER: Final = "unavailable-during-build"
"""Replaces each template in a variable, such as a reference to a secret, because only a node can expand it."""
_TEMPLATE: Final = re.compile(r"\{\{.*?\}\}", re.DOTALL)


def prepare_toolchains(request: BuildRequest) -> list[Toolchain]:
    """Return the toolchain of each language that an application uses."""
    return [toolchain for language in LANGUAGES if (toolchain := language(request)) is not None]


def build_app_files(request: BuildRequest, toolchains: Sequence[Toolchain]) -> tuple[Path, Sequence[str]]:
    """Run the build commands, if there are any. Return the directory to upload and the paths of its files."""
    if not list_build_commands(request, toolchains):
        return request.directory, request.files
    directory = run_build(request, toolchains)
    for each in toolchains:
        if each.check_output is not None:
            each.check_output(directory)
    return directory, list_built_files(directory)


def pack_app_files(directory: Path, files: Sequence[str], toolchains: Sequence[Toolchain]) -> PackedApplication:
    """Pack an application's files with the runtimes and task variables of its toolchains."""
    return pack_files(
        directory,
        files,
        _merge_runtimes(toolchains),
        env={name: value for each in toolchains for name, value in each.task_env.items()},
        path=[name for each in toolchains for name in each.task_path],
    )


def select_build_variables(specs: Sequence[ServiceSpec], args: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of the services that run an application, overridden by its build arguments.

    If services have different values for a variable, the first service's value is used.
    """
    found: dict[str, str] = {}
    for spec in specs:
        for name, _, value in (entry.partition("=") for entry in spec.task.container.env):
            found.setdefault(name, _TEMPLATE.sub(PLACEHOLDER, value))
    return found | dict(args)


def _merge_runtimes(toolchains: Sequence[Toolchain]) -> dict[str, list[Path]]:
    """Return the runtime directories for each architecture that all toolchains support."""
    restricted = [each for each in toolchains if each.runtimes]
    if not restricted:
        return {}
    common = [name for name in restricted[0].runtimes if all(name in each.runtimes for each in restricted)]
    if not common:
        listed = "; ".join(f"{each.summary}: {' and '.join(each.runtimes)}" for each in restricted)
        raise FailedPrecondition(f"the application's runtimes have no architecture in common ({listed})")
    return {name: [path for each in restricted for path in each.runtimes[name]] for name in common}
