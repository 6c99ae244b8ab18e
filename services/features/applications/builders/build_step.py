"""Runs an application's build commands on the deploying host, once for each set of inputs.

Invariants:

- Commands run in a copy of the files that are uploaded, and of the build-only files, which are removed afterward. The
  user's directory doesn't change.
- The output has no copy of a build-only file, and no credential from the deployer's variables.
- Commands get a home directory with only the files in ``_HOME_FILES``, and none of the deployer's variables except those
  in ``HOST_VARIABLES`` and those that a toolchain selects.
- The cache key covers the files, the commands, the variables, and the tools.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from threading import Event
from typing import Final

from swarmbus.features.applications.builders.binaries import lacks_compiler
from swarmbus.features.applications.builders.sensitive_files import REGISTRY_FILES, contains_credentials
from swarmbus.features.applications.builders.source_files import check_files, copy_files
from swarmbus.features.applications.builders.toolchain import (
    APP_DIR,
    CREDENTIAL_NAME,
    PLACEHOLDER,
    BuildCommand,
    BuildRequest,
    Toolchain,
)
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.files import remove_path
from swarmbus.kit.runtime.host.process_groups import kill_process_group
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory, hash_files, walk_files
from swarmbus.operations.packages.runtime_request import UnsuitableHost

TIMEOUT_S: Final = 3600.0
"""The time limit for each build command."""
OUTPUT_LINES_MAX: Final = 30
"""The number of output lines that the error for a failed command shows."""
HOST_VARIABLES: Final = (
    "PATH", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "GIT_SSL_CAINFO",
    "NODE_EXTRA_CA_CERTS", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy",
    "SSH_AUTH_SOCK", "GIT_SSH_COMMAND",
)  # fmt: skip  # several items per line
"""The deployer's variables that build commands need to find tools and to download files."""
_HOME_FILES: Final = (
    ".gitconfig", ".config/git/config", ".git-credentials", ".config/gh/hosts.yml", ".netrc",
    ".yarnrc", ".yarnrc.yml", ".bunfig.toml", ".config/pnpm/rc", ".config/pnpm/auth.ini",
)  # fmt: skip  # several items per line
"""The files in which Git and package managers find the deployer's credentials for private dependencies."""
_LEGACY_OPENSSL_HINT: Final = "webpack 4 uses a hash that Node.js 17 and later disable; upgrade the build tool, or "
_POLL_INTERVAL_S: Final = 0.2
_PACKAGE_SETS_MAX: Final = 8
_OUTPUT_BYTES_MAX: Final = 64 << 10
_DEFAULT_ENV: Final = {"LANG": "C.UTF-8", "SOURCE_DATE_EPOCH": "315532800", "PYTHONDONTWRITEBYTECODE": "1"}
_SECRET_BYTES_MIN: Final = 8
"""Shorter texts, such as ``{}`` and ``true``, also occur in unrelated files."""
_SEARCHED_BYTES_MAX: Final = 32 << 20
_LAYOUT: Final = 3
"""Change this whenever a code change makes the same inputs produce other files."""


def list_build_commands(request: BuildRequest, toolchains: Sequence[Toolchain]) -> list[BuildCommand]:
    """Return an application's build commands in the order in which they run."""
    defaults = [*each.build_commands for each in toolchains]
    return [
        *(command for each in toolchains for command in each.install_commands),
        *([BuildCommand(request.command)] if request.command else defaults),
        *(command for each in toolchains for command in each.finish_commands),
    ]


def run_build(request: BuildRequest, toolchains: Sequence[Toolchain]) -> Path:
    """Return a cached directory with the application's files as the build commands leave them.

    Raises FailedPrecondition if a command fails, or InvalidArgument if its output can't be uploaded.
    """
    commands = list_build_commands(request, toolchains)
    defaults = _DEFAULT_ENV | {name: value for each in toolchains for name, value in each.build_env.items()}
    env = defaults | dict(request.env)
    discarded = [*request.build_only_files, *(name for each in toolchains for name in each.discarded)]
    sources = [*request.files, *request.build_only_files]
    tools = [(each.cache_key, each.build_path, each.task_path) for each in toolchains]
    source_hash = hash_files(request.directory, sources)
    lines = [(each.directory, each.line) for each in commands]
    key = compute_cache_key(_LAYOUT, platform.system(), platform.machine(), source_hash, lines, env, tools, discarded)

    def build(staging: Path) -> None:
        copy_files(request.directory, sources, staging)
        if hash_files(staging, sources) != source_hash:
            raise FailedPrecondition(
                f"files in {request.directory} changed during the deployment", hint="run the command again"
            )
        with (
            TemporaryDirectory(prefix="swarmbus-home-", ignore_cleanup_errors=True) as home,
            activate_toolchains(toolchains, staging) as active,
        ):
            _copy_home_files(Path(home))
            variables = build_environment(active, env, staging, home)
            for command in commands:
                directory = staging / command.directory
                if command.cached is not None:
                    _run_or_restore(
                        request, command, directory, variables, compute_cache_key(platform.platform(), defaults, tools)
                    )
                elif command.is_needed is None or command.is_needed(directory):
                    _run_and_report(request, command, directory, variables)
        for name in discarded:
            remove_path(staging / name)
        _remove_secret_files(request, staging)
        _defer_inlined_variables(request, staging)
        _check_for_host_credentials(toolchains, staging)
        _preserve_empty_directories(staging)
        check_files(staging, list_built_files(staging))

    if (request.cache / "builds" / key).exists() and not request.no_cache:
        request.log("reusing an earlier build of the same files")
    return get_or_build_directory(request.cache / "builds", key, request.clock, build, is_rebuilt=request.no_cache)


def list_built_files(directory: Path) -> list[str]:
    """Return the sorted paths of the files to upload from the result of ``run_build``."""
    return sorted(walk_files(directory, without={"__pycache__"}), key=os.fsencode)


def select_host_variables() -> dict[str, str]:
    """Return the deployer's variables that a build can see."""
    return {"PATH": os.defpath} | {name: os.environ[name] for name in HOST_VARIABLES if name in os.environ}


def select_credentials(env: Mapping[str, str], known: Sequence[str] = ()) -> dict[str, str]:
    names = (*known, *filter(CREDENTIAL_NAME.search, env))
    return {name: env[name] for name in names if len(env[name]) >= _SECRET_BYTES_MIN}


def read_searched_files(directory: Path, names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the content of each of these files. Packages and large files are skipped."""
    for name in (name for name in names if "node_modules/" not in name):
        path = directory / name
        if not path.is_symlink() and 0 < path.stat().st_size <= _SEARCHED_BYTES_MAX:
            yield name, path.read_bytes()


def _find_home_files() -> dict[str, Path]:
    paths = {name: Path(os.path.expanduser(f"~/{name}")) for name in _HOME_FILES}
    return {name: path for name, path in paths.items() if os.path.isfile(path) and os.access(path, os.R_OK)}


def _copy_home_files(home: Path) -> None:
    for name, source in _find_home_files().items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, home / name)


def _remove_secret_files(request: BuildRequest, directory: Path) -> None:
    """Remove copies of the files that only a build may read, and registry settings to which it added credentials."""
    originals = (*(request.directory / name for name in request.build_only_files), *_find_home_files().values())
    secrets = {each.read_bytes() for each in originals if each.stat().st_size >= _SECRET_BYTES_MIN}
    sizes = set(map(len, secrets))

    def read_candidate(path: Path) -> bytes:
        return path.read_bytes() if not path.is_symlink() and path.stat().st_size in sizes else b""

    # A file such as .env.test isn't secret if it equals an uploaded file such as .env.example.
    secrets -= {read_candidate(request.directory / name) for name in request.files}
    for name in list_built_files(directory):
        path = directory / name
        has_token = path.name in REGISTRY_FILES and contains_credentials(path)
        is_included = has_token and name in request.files and contains_credentials(request.directory / name)
        if read_candidate(path) in secrets or (has_token and not is_included):
            request.report(f"  {name} is not uploaded, because the build copied private settings to it")
            path.unlink()


def _defer_inlined_variables(request: BuildRequest, directory: Path) -> None:
    """Make generated server code read a variable when it runs, if the build inlined the variable's placeholder.

    SvelteKit compiles ``$env/static/private`` to one constant for each variable.
    """
    names = "|".join(re.escape(name) for name, value in request.env.items() if PLACEHOLDER in value)
    if not names:
        return
    constant = re.compile(
        rf'(?m)^((?:export )?(?:const|var) ({names})(?:\$\d+)? = )"[^"\n]*{PLACEHOLDER}[^"\n]*";'.encode()
    )
    for name in set(walk_files(directory, without={"node_modules"})) - set(request.files):
        path = directory / name
        if "/server/" in f"/{name}" and path.suffix in {".js", ".mjs"} and not path.is_symlink():
            content, count = constant.subn(rb"\1process.env.\2;", path.read_bytes())
            if count:
                path.write_bytes(content)


def _check_for_host_credentials(toolchains: Sequence[Toolchain], directory: Path) -> None:
    """Raise FailedPrecondition if a build's output contains a credential from the deployer's variables."""
    for name, value in (*select_credentials(each.host_env, each.secrets).items() for each in toolchains):
        files = read_searched_files(directory, list_built_files(directory))
        if found := next((path for path, content in files if os.fsencode(value) in content), ""):
            raise FailedPrecondition(
                f"the build wrote the value of your variable {name} to {found}",
                hint=f"don't copy the whole environment to the output, or unset {name} if no package needs it",
            )


def _preserve_empty_directories(directory: Path) -> None:
    """Put a file in each empty directory outside ``node_modules``, because an image contains only files and links."""
    for parent, directories, files in os.walk(directory):
        if not directories and not files and parent != str(directory):
            Path(parent, ".keep").touch()
        directories[:] = [each for each in directories if each != "node_modules"]


@contextmanager
def activate_toolchains(toolchains: Sequence[Toolchain], directory: Path) -> Iterator[list[Toolchain]]:
    """Yield the toolchains for ``build_environment``, while commands run in a directory."""
    with ExitStack() as stack:
        yield [stack.enter_context(each.activate(directory)) if each.activate else each for each in toolchains]


def build_environment(
    toolchains: Sequence[Toolchain], env: Mapping[str, str], directory: Path, home: str
) -> dict[str, str]:
    host = select_host_variables() | {name: value for each in toolchains for name, value in each.host_env.items()}
    path = [
        *(str(directory / name) for each in toolchains for name in each.task_path),
        *(str(name) for each in toolchains for name in each.build_path),
        host["PATH"],
    ]
    if "NODE_OPTIONS" in host.keys() & env.keys():  # Of two equal options, Node.js uses the last.
        env = {**env, "NODE_OPTIONS": f"{host['NODE_OPTIONS']} {env['NODE_OPTIONS']}"}
    # Override the application's PATH, HOME, and application directory, because their values are paths on a node and the
    # build runs on this host.
    return {**host, **env, "PATH": os.pathsep.join(path), "HOME": home, APP_DIR: str(directory)}


def _run_and_report(request: BuildRequest, command: BuildCommand, directory: Path, env: Mapping[str, str]) -> None:
    request.report(f"building{f' {command.directory}' if command.directory else ''}: {command.label or command.line}")
    try:
        ignored = _run_command(request, command, directory, env)
    except FailedPrecondition as error:
        if not _run_fallback(request, command, directory, env):
            raise
        hints = "".join(f"\n  hint: {each}" for each in getattr(error, "__notes__", ()) if each != command.hint)
        reason = str(error).splitlines()[-1].strip()
        request.report(f"warning: `{command.label}` failed, so the output may be incomplete: {reason}{hints}")
        return
    if ignored:
        request.report(f"  skipped: {ignored}")
        _run_fallback(request, command, directory, env)


def _run_fallback(request: BuildRequest, command: BuildCommand, directory: Path, env: Mapping[str, str]) -> bool:
    """Return whether a command has a fallback, and it succeeded."""
    if command.fallback is None or request.canceled.is_set():
        return False
    try:
        _run_and_report(request, command.fallback, directory, env)
    except FailedPrecondition:
        return False
    return True


def _run_or_restore(
    request: BuildRequest, command: BuildCommand, directory: Path, env: Mapping[str, str], tools: str
) -> None:
    """Run a command and cache the directories that it creates, or copy them if its inputs are unchanged.

    If the command also changes other files, as a package that generates code does, the cache entry stays empty.
    """
    cached, has_run = command.cached, False
    assert cached is not None, "the caller selects commands with cached output"

    def copy_directories(source: Path, target: Path) -> None:
        for name in (name for name in cached.directories if (source / name).is_dir()):
            shutil.copytree(source / name, target / name, symlinks=True, dirs_exist_ok=True)

    def hash_other_files() -> str:
        names = walk_files(directory, without={os.path.basename(name) for name in cached.directories})
        # Skip hidden files, such as those in .nuxt and .husky, which the replayed command creates again.
        return hash_files(directory, sorted(name for name in names if not name.startswith(".")))

    def run(entry: Path) -> None:
        nonlocal has_run
        before = hash_other_files()
        _run_and_report(request, command, directory, env)
        if hash_other_files() == before:
            copy_directories(directory, entry)
        has_run = True

    variables = {name: request.env[name] for name in cached.variables}
    key = compute_cache_key(_LAYOUT, tools, variables, command.line, hash_files(directory, cached.inputs))
    entry = get_or_build_directory(
        request.cache / "package-sets",
        key,
        request.clock,
        run,
        entries_max=_PACKAGE_SETS_MAX,
        is_rebuilt=request.no_cache,
    )
    if not has_run and not any(entry.iterdir()):
        _run_and_report(request, command, directory, env)
    elif not has_run:
        request.report(f"reusing the packages from an earlier `{command.line}`")
        copy_directories(entry, directory)
        if cached.replay:
            _run_and_report(request, BuildCommand(cached.replay, directory=command.directory), directory, env)


def _run_command(request: BuildRequest, command: BuildCommand, directory: Path, env: Mapping[str, str]) -> str:
    """Run a command, and return the ignored error that it failed with, if any. Raises FailedPrecondition."""
    shell = (bash, "-o", "pipefail") if (bash := shutil.which("bash")) else ("/bin/sh",)
    with TemporaryFile() as log:
        process = subprocess.Popen(
            (*shell, "-ec", command.line),
            cwd=directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        reader = _OutputReader(log.fileno(), request.log)
        try:
            outcome = _wait_for_command(process, request.canceled, reader)
        finally:
            # Also stop background processes, which could otherwise change the output after it is cached.
            kill_process_group(process.pid)
            process.wait()
        reader.forward(is_final=True)
        if not outcome:
            return ""
        log.seek(max(0, log.seek(0, os.SEEK_END) - _OUTPUT_BYTES_MAX))
        output = log.read().decode(errors="replace").replace(f"{directory}/", "")
    if ignored := next((each for each in command.ignored_errors if each in output), ""):
        return ignored
    output = re.sub(r"(?m)^(npm (?:error|ERR!)) Usage:(?:\n\1.*)*", "", output)  # It is longer than the tail.
    tail = "".join(f"\n    {line}" for line in output.rstrip().splitlines()[-OUTPUT_LINES_MAX:])
    message = f"build command `{command.label or command.line}` {outcome}{':' if tail else ''}{tail}"
    reason = "this computer lacks a compiler or a header that the build needs"
    error = UnsuitableHost(message, reason=reason) if lacks_compiler(output) else FailedPrecondition(message)
    for remedy in command.diagnose(output) if command.diagnose else ():
        error.add_note(remedy)
    if "JavaScript heap out of memory" in output:
        error.add_note("Node.js needs more memory; on the cluster, raise --build-memory, or deploy with --build local")
    if "ERR_OSSL_EVP_UNSUPPORTED" in output:
        error.add_note(_LEGACY_OPENSSL_HINT + format_env_hint("NODE_OPTIONS=--openssl-legacy-provider"))
    elif command.hint:
        error.add_note(command.hint)
    raise error


class _OutputReader:
    """Forwards a command's output in whole lines, so that no secret is split before it is masked."""

    def __init__(self, descriptor: int, log: Callable[[str], None]) -> None:
        self._descriptor, self._log, self._offset = descriptor, log, 0

    def forward(self, *, is_final: bool = False) -> None:
        start = max(self._offset, os.fstat(self._descriptor).st_size - _OUTPUT_BYTES_MAX)
        data = os.pread(self._descriptor, _OUTPUT_BYTES_MAX, start)
        if data := data if is_final else data[: data.rfind(b"\n") + 1]:
            lines = data if start == self._offset else b"[part of the output is omitted]\n" + data.partition(b"\n")[2]
            self._offset = start + len(data)
            self._log(lines.decode(errors="replace").removesuffix("\n"))


def _wait_for_command(process: subprocess.Popen[bytes], canceled: Event, reader: _OutputReader) -> str:
    """Return how a command failed, or an empty string if it succeeded.

    The command has its own session, so Ctrl-C doesn't reach it.
    """
    for _ in range(round(TIMEOUT_S / _POLL_INTERVAL_S)):
        reader.forward()
        if canceled.is_set():
            return "was interrupted"
        with suppress(subprocess.TimeoutExpired):
            code = process.wait(_POLL_INTERVAL_S)
            if code < 0:
                return f"was killed by signal {-code}"
            if code:
                return f"exited with code {code}"
            return ""
    return f"did not finish within {TIMEOUT_S / 60:.0f} minutes"
