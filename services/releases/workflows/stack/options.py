"""Defines the deployment options, and loads stack files according to them."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import IO, Final, Literal

from msgspec.structs import replace

from swarmbus.client.connection import is_isolated_from_host
from swarmbus.kit.errors import (
    InvalidArgument,
    PermissionDenied,
)
from swarmbus.kit.model.status.progress import IDLE_S
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.text_files import decode_text
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import check_stack_name
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from swarmbus.spec.stack.file_reader import NO_FILES, FileReader
from swarmbus.spec.stack.interpolation import UnsetVariables, Variables
from swarmbus.spec.stack.local_files import LOCAL_FILES, RecordingFileReader
from swarmbus.spec.stack.variables import read_env_file
from swarmbus.spec.text_files import make_unreadable_file_problem

FILE_BYTES_MAX: Final = 4 << 20


class DeployOptions(Value):
    """The options of a deployment. They are documented in ``deploy_stack`` and ``deploy_directory``."""

    name: str = ""
    environment: Mapping[str, str] = {}
    env_files: tuple[Path, ...] = ()
    allows_unset_variables: bool = False
    profiles: tuple[str, ...] = ()
    prune: bool = False
    take_over: bool = False
    ttl: str | None = None
    """The time after which the stack expires, as a duration such as ``3d``."""
    with_registry_auth: bool = False
    resolve_image: str = "always"
    updates_runtimes: bool = False
    build: Literal["auto", "cluster", "local", "prefer-cluster"] = "auto"
    """Where images are built. ``auto`` prefers this host, and ``prefer-cluster`` uses it only if no node can build."""
    build_memory_bytes: int = 0
    """The memory limit of a build on the cluster, or 0 for the node's available memory."""
    build_secrets: tuple[str, ...] = ()
    no_cache: bool = False
    wait: bool = True
    timeout_s: float | None = None
    rolls_back: bool | None = None
    """Whether a failure rolls back all services. None means that it does only for a source directory."""
    drops_settings: bool = False
    restores_volumes: bool = False
    """Whether a rollback also returns services to the data that they had in the restored release."""
    watch_s: float | None = None
    """How long tasks must run without crashing. None selects a time for each service."""
    check_path: str | None = None
    """The path that is requested from each HTTP port. If it is empty, no request is sent.

    None means the path of the last deployment, or of the release that a rollback restores. ``DEFAULT_PATH`` means /,
    without the stricter rules for a path that the user chose.
    """
    idle_s: float = IDLE_S
    quiet: bool = False
    """Whether to omit the plan's notices, such as warnings about volume data."""
    follows: int | None = None
    """If set, the deployment is rejected unless this is the number of the stack's latest release."""

    def with_build(
        self,
        build: Literal["auto", "cluster", "local"],
        memory_bytes: int | None,
        secrets: str | Sequence[str],
        *,
        no_cache: bool,
    ) -> DeployOptions:
        """Add the build options of a command or of the Python API. Raises InvalidArgument."""
        if build not in {"auto", "cluster", "local"}:
            raise InvalidArgument.at("build", "must be auto, cluster, or local", str(build))
        if memory_bytes is not None and memory_bytes <= 0:
            raise InvalidArgument.at("build", "the memory limit must be positive", str(memory_bytes))
        if build == "local" and (memory_bytes or secrets):
            reason = "a local build can't have a memory limit or secrets"
            raise InvalidArgument.at("build", reason, hint="remove those options, or build on the cluster")
        names = (secrets,) if isinstance(secrets, str) else tuple(dict.fromkeys(secrets))
        return replace(self, build=build, build_memory_bytes=memory_bytes or 0, build_secrets=names, no_cache=no_cache)


def parse_failure_action(text: str | None, option: str) -> bool | None:
    """Return the value for ``DeployOptions.rolls_back``. Raises InvalidArgument."""
    if text not in {None, "rollback", "pause"}:
        raise InvalidArgument.at(option, "must be rollback or pause", str(text))
    return None if text is None else text == "rollback"


def _select_file_reader() -> FileReader:
    """Return the caller's reader. A node that runs a command on behalf of a user gives it no access to the host."""
    return NO_FILES if is_isolated_from_host() else LOCAL_FILES


def _reject_for_user(resource: str) -> None:
    if _select_file_reader() is NO_FILES:
        raise PermissionDenied(f"a node does not use its own {resource} for a user of its HTTP API")


def read_stack_file(name: str, stream: IO[bytes] | None = None) -> tuple[str, str]:
    """Return the name and text of a stack file, which is read from ``stream`` if there is one."""
    if stream is None:
        _reject_for_user("files")
    try:
        with Path(name).open("rb") if stream is None else nullcontext(stream) as file:
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise InvalidArgument.at(name, f"is larger than {FILE_BYTES_MAX} bytes")
        return name, decode_text(content)
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidArgument.of((make_unreadable_file_problem(error, "", name),)) from None


@asynccontextmanager
async def open_stack_variables(
    context: Context, options: DeployOptions, stack_file: str
) -> AsyncIterator[tuple[Variables, UnsetVariables | None]]:
    """Yield the parsers' ``environment`` and ``unset`` arguments.

    Then warn about the variables that the stack file lacked, which can also explain an error.
    """
    unset: UnsetVariables | None = {} if options.allows_unset_variables else None
    shell = Variables(options.environment)
    found = await asyncio.to_thread(_read_env_files, options, shell, unset)
    given = {**found, **options.environment}  # As in Compose, the environment overrides the env files.
    variables = Variables(given)
    variables.lookups.update(each for each in shell.lookups if each[0] in options.environment)
    try:
        yield variables, unset
    finally:
        for name, where in (unset or {}).items():
            context.output.print_to_stderr(f"warning: {where}: the variable {name} is not set, so it is empty")
        path = Path(stack_file).parent / ".env"
        if names := await asyncio.to_thread(_list_ignored_variables, path, given, variables):
            context.output.print_to_stderr(
                f"warning: {path} is ignored, but sets {', '.join(names)}, which the stack file uses; to read it, add "
                f"--env-file {shlex.quote(str(path))}{' before the other env files' if options.env_files else ''}"
            )


def _list_ignored_variables(path: Path, given: Mapping[str, str], used: Variables) -> list[str]:
    """Return the used variables that an env file would change. Compose reads ``.env``, but Docker Swarm doesn't."""
    reader = _select_file_reader()
    lookups = [(name, value) for name, value in used.lookups if name not in given]
    if not lookups or reader is NO_FILES or not reader.is_file(path):
        return []
    ignored = read_env_file(reader, path, "", given, ErrorCollector(), unset={})
    return sorted({name for name, value in lookups if ignored.get(name, value) != value})


def _read_env_files(options: DeployOptions, shell: Variables, unset: UnsetVariables | None) -> Mapping[str, str]:
    reading, reader = ErrorCollector(), _select_file_reader()
    found: dict[str, str] = {}
    for path in options.env_files:
        found |= read_env_file(reader, path, "--env-file", shell, reading, unset=unset, earlier=found)
    reading.raise_if_errors()
    return found


def _list_outside_paths(reader: RecordingFileReader, file: StackFile, source: Path) -> tuple[str, ...]:
    built = [Path(path) for each in file.builds.values() for path in each.list_input_paths()]
    return reader.list_outside_paths(source.parent, [*built, source] if reader.is_file(source) else built)


async def load_stack(
    context: Context, sources: Sequence[tuple[str, str]], options: DeployOptions, default_name: str = ""
) -> StackFile:
    """Parse and merge the results of ``read_stack_file``, and report the warnings. Raises InvalidArgument."""
    if options.name:
        # Check the name as it appears in the names of services, where it may end with - or _.
        check_stack_name(options.name.rstrip("-_"), "stack name")
    if options.environment or options.with_registry_auth:
        _reject_for_user("environment variables or registry logins")
    reader = NO_FILES if _select_file_reader() is NO_FILES else RecordingFileReader()
    async with open_stack_variables(context, options, sources[0][0]) as (environment, unset):
        file = await asyncio.to_thread(
            parse_stack_files,
            sources,
            options.name,
            environment,
            profiles=options.profiles,
            reader=reader,
            default_name=default_name,
            unset=unset,
        )
    if isinstance(reader, RecordingFileReader):
        outside = await asyncio.to_thread(_list_outside_paths, reader, file, Path(sources[0][0]))
        names = {name for name, _ in environment.lookups if name in options.environment}
        file = replace(file, outside_paths=outside, shell_variables=tuple(sorted(names)))
    for warning in file.warnings:
        context.output.print_to_stderr(f"warning: {warning}")
    builds = {name: each.with_secret_files(options.env_files) for name, each in file.builds.items()}
    return replace(file, builds=builds, sources=tuple((Path(name).name, text) for name, text in sources))
