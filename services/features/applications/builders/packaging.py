"""Turns a source directory into an application image: prepares its languages, runs its build, and packs the result."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmbus.features.applications.builders.app_image import ChunkCache, PackedApplication, pack_files
from swarmbus.features.applications.builders.binaries import check_binaries, check_native_modules, select_binaries
from swarmbus.features.applications.builders.build_step import list_build_commands, list_built_files, run_build
from swarmbus.features.applications.builders.conda import prepare_conda
from swarmbus.features.applications.builders.go import prepare_go
from swarmbus.features.applications.builders.node.language import prepare_node
from swarmbus.features.applications.builders.python.package_changes import names_only_known_packages
from swarmbus.features.applications.builders.python.toolchain import prepare_python
from swarmbus.features.applications.builders.runtime_libraries import add_runtime_libraries
from swarmbus.features.applications.builders.toolchain import (
    PLACEHOLDER,
    RUNTIME_CHANGES,
    BuildRequest,
    Language,
    Toolchain,
)
from swarmbus.features.applications.core.build_inputs import FRONT_END_PREFIXES
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.special_variables import PYTHON_PACKAGE_CHANGES
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.app_directories import PATH_VARIABLES
from swarmbus.kit.runtime.package_prefix import PREFIX_DIRECTORY
from swarmbus.operations.packages.build_cache import walk_files

LANGUAGES: Final[tuple[Language, ...]] = (prepare_node, prepare_go, prepare_python, prepare_conda)
"""The supported languages. In each phase of a build, their commands run in this order."""
_URL_PLACEHOLDERS: Final = (
    (("DATABASE_URL",), "sqlite://:memory:"),
    (("REDIS_URL", "CACHE_URL", "BROKER_URL"), f"redis://{PLACEHOLDER}"),
    (("_DSN",), ""),
)
"""Placeholders for the variables that frameworks parse when they load their settings, by the end of the name."""
_REQUIRED_BY_SETTINGS: Final = re.compile(r"(\w+_)?(KEY|SECRET|TOKEN|PASSWORD|DATABASE_URL|REDIS_URL)")
_SWITCH: Final = re.compile(
    r"(NPM_CONFIG_LEGACY_PEER_DEPS|LISTEN_ON_ALL_ADDRESSES)=\w*|"
    r"NODE_VERSION=[\d.x]*|FIXED_PORT=\d*|"
    r"(DISABLE_(COLLECTSTATIC|NODE|GO)|ENABLE_WHITENOISE)=\w*|PYTHON_VERSION=[\d.]*|PYTHON_EXTRAS=[\w,.-]*"
    r"|OVERRIDE_SETTINGS=[A-Z_, ]*"
)
_PACKAGE_SWITCH: Final = re.compile(r"DISABLE_FROZEN_LOCKFILE=\w*|PYTHON_PACKAGES_DATE=(\d{4}-\d\d-\d\d)?")
"""Matches a switch that selects other releases of packages, whose install scripts run on the deploying host."""
_PLACEHOLDER_HOST: Final = f"{PLACEHOLDER}.invalid"
"""A name that never resolves (RFC 6761)."""
_DATABASE_URL: Final = re.compile(r"((?:postgres|redis|valkey)[\w+]*)://.*?(:\d+)?(/\w*)?(?:\?.*)?")
_DATABASE_SETTING: Final = re.compile(
    r"(\w+_)?(PG|POSTGRES|DB|DATABASE|SQL|REDIS|VALKEY)\w*|\w*(HOST|SERVER|PORT|USER|NAME|PASS|PASSWORD|ENGINE|DSN)"
)
_PLAIN_SETTING: Final = re.compile(
    r"(?i)\d*|true|false|app|default|disable|pg|pgsql|postgres[\w+]*|redis|django\.[\w.]+"
)
_WARNINGS_MAX: Final = 10
_TEMPLATE: Final = re.compile(r"\{\{(?:(?!\}\}).)*\}\}", re.DOTALL)


def prepare_toolchains(request: BuildRequest) -> list[Toolchain]:
    """Return the toolchain of each language that an application uses."""
    return add_runtime_libraries(request, [found for language in LANGUAGES if (found := language(request)) is not None])


def build_app_files(request: BuildRequest, toolchains: Sequence[Toolchain]) -> tuple[Path, Sequence[str]]:
    """Run the build commands, if there are any. Return the directory to upload and the paths of its files."""
    if not list_build_commands(request, toolchains):
        return request.directory, request.files
    directory = run_build(request, toolchains)
    return directory, list_built_files(directory)


def check_app_binaries(
    request: BuildRequest, directory: Path, files: Sequence[str], toolchains: Sequence[Toolchain]
) -> None:
    """Warn about binaries that the nodes may be unable to load. Raises FailedPrecondition if a process starts one."""
    own, runtimes = select_binaries(directory, files), _merge_runtimes(toolchains)
    try:
        target = request.choose_architectures()
    except FailedPrecondition:  # No toolchain supports the nodes' architecture, so the user compiled any binaries.
        return
    started = {"node", *map(os.path.basename, list_command_tokens(request.directory, request.start_commands))}
    runs_node = any("NODE_ENV" in each.task_env for each in toolchains)
    warnings: list[str] = []
    for architecture in runtimes or target.nodes:
        binaries, supplied = dict(own), set[str]()
        # Skip Python, whose packages were selected by their platform tags or checked when they were compiled.
        for tree in (each for each in runtimes.get(architecture, ()) if not os.path.lexists(each / "bin/python")):
            if (tree / PREFIX_DIRECTORY).is_dir():  # The solver selected these packages for the nodes.
                supplied.update(map(os.path.basename, walk_files(tree)))
            else:
                binaries |= select_binaries(tree, (name for name in walk_files(tree) if "darwin" not in name))
        if runs_node and (platform.system(), normalize_architecture(platform.machine())) != ("Linux", architecture):
            check_native_modules(own, architecture)
        warnings += check_binaries(binaries, started, architecture, target.glibc.get(architecture, 0), supplied)
    for warning in list(dict.fromkeys(warnings))[:_WARNINGS_MAX]:
        request.report(f"warning: {warning}")


def pack_app_files(
    directory: Path, files: Sequence[str], toolchains: Sequence[Toolchain], cache: ChunkCache | None
) -> PackedApplication:
    """Pack an application's files with the runtimes and task variables of its toolchains."""
    own = [name for name in files if not name.startswith(f"{RUNTIME_CHANGES}/")]
    changes = [directory / RUNTIME_CHANGES] if len(own) < len(files) else []
    return pack_files(
        directory,
        own,
        {architecture: [*trees, *changes] for architecture, trees in _merge_runtimes(toolchains).items()},
        env={name: value for each in toolchains for name, value in each.task_env.items()},
        path=[*each.task_path for each in toolchains],
        cache=cache,
    )


def select_build_variables(
    specs: Sequence[ServiceSpec],
    app_variables: Mapping[str, str],
    args: Mapping[str, str],
    attached: Container[str],
) -> dict[str, str]:
    """Return the variables for a build: those of the services, then of ``swarmctl env``, then the build arguments.

    Later sources override earlier ones. If services have different values for a variable, the first one is used.
    ``attached`` has the names of the services' variables that come from a database.
    """
    entries = (entry.partition("=") for spec in reversed(specs) for entry in spec.task.container.env)
    masked = {name: _mask_database_setting(name, value) if name in attached else value for name, _, value in entries}
    found = {name: value for name, value in masked.items() if value is not None} | dict(app_variables)
    for name in PATH_VARIABLES:  # Variables are in the cache key, and these affect no build.
        found.pop(name, None)
    return {name: _replace_templates(name, value) for name, value in found.items()} | dict(args)


def mask_variables(
    variables: Mapping[str, str], untrusted: Container[str], *, is_operator: bool = False
) -> dict[str, str]:
    """Remove untrusted values, because a variable such as BASH_ENV can run code on the deploying host.

    Variables that settings commonly require remain defined, with the same placeholder as a secret. A switch that only
    selects among the project's own options, or skips a part of the build, keeps its value. One that selects
    other packages keeps it only if an operator deploys.
    """

    def is_allowed(name: str, value: str) -> bool:
        if name == PYTHON_PACKAGE_CHANGES:
            return is_operator and names_only_known_packages(value)
        return bool(
            _SWITCH.fullmatch(f"{name}={value}") or (is_operator and _PACKAGE_SWITCH.fullmatch(f"{name}={value}"))
        )

    masked = {name for name, value in variables.items() if name in untrusted and not is_allowed(name, value)}
    return {
        name: _replace_templates(name, "{{secret}}") if name in masked else value
        for name, value in variables.items()
        if name not in masked or _REQUIRED_BY_SETTINGS.fullmatch(name)
    }


def _mask_database_setting(name: str, value: str) -> str | None:
    """Return a value of the same form that reaches no server, or None if the build must not get the variable.

    On the deploying host, the database's loopback address can belong to any server. An operator can choose the name and
    the value, so only a known word is retained, and only under a name that describes a database.
    """
    if url := _DATABASE_URL.fullmatch(value):
        return f"{url[1]}://app:{PLACEHOLDER}@{_PLACEHOLDER_HOST}{url[2] or ''}{url[3] or ''}"
    if not _DATABASE_SETTING.fullmatch(name):
        return None
    if address := re.fullmatch(r"127\.0\.0\.1(:\d+)?|[\w.-]+(:\d+)", value):
        return f"{_PLACEHOLDER_HOST}{address[1] or address[2] or ''}"
    if name.endswith(("HOST", "HOSTNAME", "SERVER")):
        return _PLACEHOLDER_HOST
    return value if _PLAIN_SETTING.fullmatch(value) else PLACEHOLDER


def _replace_templates(name: str, value: str) -> str:
    if _TEMPLATE.fullmatch(value) and not name.startswith(FRONT_END_PREFIXES):  # Those must be found in the output.
        return next((text for suffixes, text in _URL_PLACEHOLDERS if name.endswith(suffixes)), PLACEHOLDER)
    return _TEMPLATE.sub(PLACEHOLDER, value)


def _merge_runtimes(toolchains: Sequence[Toolchain]) -> dict[str, list[Path]]:
    """Return the runtime directories for each architecture that all toolchains support."""
    restricted = [each for each in toolchains if each.runtimes]
    if not restricted:
        return {}
    common = [name for name in restricted[0].runtimes if all(name in each.runtimes for each in restricted)]
    if not common:
        listed = "; ".join(f"{each.summary}: {' and '.join(each.runtimes)}" for each in restricted)
        raise FailedPrecondition(f"the application's runtimes have no architecture in common ({listed})")
    return {name: [*each.runtimes[name] for each in restricted] for name in common}
