"""Decides whether an application needs Node.js to build or to run, and returns its toolchain."""

from __future__ import annotations

import os
import platform
import posixpath
import re
import shlex
import subprocess
from collections.abc import Collection, Container, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct, field

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.images.build_cache import compute_cache_key, get_or_build_directory
from swarmbus.operations.images.build_step import TIMEOUT_S, select_host_variables
from swarmbus.operations.images.node.distributions import (
    MIRROR_VARIABLE,
    NodeInstallation,
    choose_release,
    copy_runtime,
    download_node,
    find_local_node,
    link_executables,
    read_npm_version,
)
from swarmbus.operations.images.node.version_ranges import Version, format_version, satisfies_range
from swarmbus.operations.images.source_files import walk_files
from swarmbus.operations.images.start_commands import is_disabled, list_command_tokens
from swarmbus.operations.images.toolchain import BuildCommand, BuildRequest, Toolchain
from swarmbus.spec.apps.go import GO_MOD
from swarmbus.spec.apps.node import PACKAGE_JSON, NodePackage, read_node_package
from swarmbus.spec.apps.python import DEPENDENCY_FILES
from swarmbus.spec.apps.static_site import SERVE
from swarmbus.spec.text_files import read_user_file

# Chooses npm, Yarn, or pnpm for an application, with the version and the commands that its lock file needs.

LOCK_FILES: Final = {
    "npm-shrinkwrap.json": "npm",
    "package-lock.json": "npm",
    "pnpm-lock.yaml": "pnpm",
    "yarn.lock": "yarn",
}
"""The package manager of each lock file, in order of precedence."""
_HEADER_BYTES: Final = 4096
_PNPM_VERSIONS: Final = {"5.3": "6", "5.4": "7", "6.0": "8", "6.1": "8"}
"""The major version of pnpm that writes each of the older lock file formats."""
_YARN_VERSIONS: Final = {"4": "2", "5": "3", "6": "3"}
"""The major version of Yarn that writes each of the older lock file formats since Yarn 2."""


class PackageInstaller(Struct, frozen=True, kw_only=True):
    name: str
    package: str
    """The package in the npm registry that provides the executable."""
    version: str
    """The required version range. For npm, an empty string selects the version that comes with Node.js."""
    lock: str
    """The lock file, or an empty string if there is none."""
    install: str
    prune: str
    """The command that removes the development dependencies, or an empty string if they must stay."""
    env: Mapping[str, str] = field(default_factory=dict)
    """Variables that the package manager needs in a build and in a task."""


def choose_package_manager(directory: Path, files: Container[str], package: NodePackage) -> PackageInstaller:
    """Return the package manager that ``packageManager`` names, or else the lock file's. Raises InvalidArgument."""
    named, _, pinned = package.package_manager.partition("+")[0].partition("@")
    if named and named not in LOCK_FILES.values():
        hint = "use npm, Yarn, or pnpm, or deploy with a Dockerfile"
        raise InvalidArgument.at(f"{PACKAGE_JSON}: packageManager", "is not supported", package.package_manager, hint)
    lock = next((name for name, owner in LOCK_FILES.items() if name in files and named in {"", owner}), "")
    name = named or LOCK_FILES.get(lock, "npm")
    version = pinned or package.engines.get(name, "")
    if not re.fullmatch(r"[\w.*^~<>=| -]*", version):
        raise InvalidArgument.at(PACKAGE_JSON, f"has an invalid {name} version", version, "use a version such as 10.x")
    header = _read_header(directory / lock) if lock else ""
    if name == "yarn":
        return _describe_yarn(pinned, version, lock, header)
    if name == "pnpm":
        return _describe_pnpm(version, lock, header, has_workspace_file="pnpm-workspace.yaml" in files)
    # --production is the only spelling that every npm version accepts.
    install = f"npm {'ci' if lock else 'install'} --production=false"
    prune = "npm prune --production"
    return PackageInstaller(name=name, package=name, version=version, lock=lock, install=install, prune=prune)


def _describe_yarn(pinned: str, version: str, lock: str, header: str) -> PackageInstaller:
    lock_format = re.search(r"__metadata:\s+version: (\d+)", header)
    if lock_format is None and not re.match(r"[2-9]", pinned):
        install = "yarn install --frozen-lockfile" if lock else "yarn install"
        return PackageInstaller(
            name="yarn",
            package="yarn",
            version=version if version.startswith("1") else "1",
            lock=lock,
            install=f"{install} --production=false",
            prune=f"{install} --production --ignore-scripts --prefer-offline",
            env={"YARN_IGNORE_ENGINES": "true"},
        )
    version = pinned or _YARN_VERSIONS.get(lock_format[1] if lock_format else "", "4")
    return PackageInstaller(
        name="yarn",
        package="@yarnpkg/cli-dist",
        version=version,
        lock=lock,
        install="yarn install --immutable" if lock else "yarn install",
        prune="" if version[0] in "23" else "yarn workspaces focus --all --production",
        # Make Yarn use node_modules. Its default, Plug'n'Play, would refer to a package cache on this host, and works
        # only for programs that Yarn starts.
        env={"YARN_NODE_LINKER": "node-modules", "YARN_ENABLE_TELEMETRY": "0"},
    )


def _describe_pnpm(version: str, lock: str, header: str, *, has_workspace_file: bool) -> PackageInstaller:
    lock_format = re.search(r"lockfileVersion: '?([\d.]+)", header)
    # The lock file format doesn't distinguish pnpm 9 from 10. Default to 10 only if pnpm-workspace.yaml exists, because
    # pnpm 10 runs only the install scripts that this file approves.
    default = _PNPM_VERSIONS.get(lock_format[1] if lock_format else "", "10" if has_workspace_file else "9")
    return PackageInstaller(
        name="pnpm",
        package="pnpm",
        version=version if re.match(r"\d", version) else default,
        lock=lock,
        install=f"pnpm install --prod=false{' --frozen-lockfile' if lock else ''}",
        # Don't remove development dependencies in a workspace, because pnpm doesn't prune workspace members correctly.
        prune="" if has_workspace_file else "CI=true pnpm prune --prod --config.ignore-scripts=true",
    )


def _read_header(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(_HEADER_BYTES).decode(errors="replace")


DISABLE_VARIABLE: Final = "DISABLE_NODE"
_PROGRAMS: Final = frozenset({"node", "npm", "npx", "yarn", "pnpm"})
_OTHER_PROGRAMS: Final = frozenset({"python", "python3", "ruby", "bundle", "php", "java"})
_PREBUILT_WARNING: Final = (
    "node_modules is among the uploaded files, so no packages are installed and no build script runs; "
    "to run them, remove it from Git and from x-include"
)
_ENV: Final = {"NODE_ENV": "production", "NPM_CONFIG_UPDATE_NOTIFIER": "false"}
_HOST_VARIABLES: Final = re.compile(r"(?i)npm_config_.*|yarn_(npm_.*|registry)|npm_token|node_auth_token")
"""Matches the deployer's variables that configure access to package registries."""
_CACHES: Final = ("node_modules/.cache", ".next/cache", ".yarn/cache", ".angular", ".parcel-cache")
_ERROR_CHARACTERS_MAX: Final = 1000


def prepare_node(request: BuildRequest) -> Toolchain | None:
    """Return the toolchain of an application that has a ``package.json`` and needs it. Raises a SwarmError."""
    if PACKAGE_JSON not in request.files or is_disabled(request, DISABLE_VARIABLE):
        return None
    package = read_node_package(request.directory)
    assert package is not None, "the file is among the application's files"
    tokens = list_command_tokens(request)
    is_site = all(line.startswith(f"{SERVE} ") for line in request.start_commands)
    has_other_language = not {*DEPENDENCY_FILES, GO_MOD}.isdisjoint(request.files) or bool(tokens & _OTHER_PROGRAMS)
    runs_node = not is_site and (not has_other_language or _mentions_node(tokens, package))
    # A site needs node_modules only if it is served from the directory that contains it.
    keeps_modules = not is_site or "." in tokens
    has_build = package.build_script or "postinstall" in package.scripts or request.command
    if not (runs_node or has_build or (package.dependencies and keeps_modules)):
        return None
    warnings: list[str] = []
    manager = choose_package_manager(request.directory, request.files, package)
    node = _choose_node(request, package, warnings)
    executables = link_executables(request, node)
    host_env = _select_registry_variables(request, node)
    tools = _install_package_manager(request, manager, node, executables, host_env)
    runtimes = _bundle_runtimes(request, node, warnings) if runs_node else {}
    # Uploaded dependencies are used as they are, because they may have been patched or built for the nodes.
    is_prebuilt = keeps_modules and any(name.startswith("node_modules/") for name in request.files)
    install, build, finish = (
        ((), (), ()) if is_prebuilt else _list_commands(request, package, manager, prunes=keeps_modules)
    )
    warnings += [_PREBUILT_WARNING] if is_prebuilt else _collect_lock_warnings(request, package, manager)
    source = f" with packages from {manager.lock}" if install and manager.lock else ""
    return Toolchain(
        summary=f"{'' if runtimes else 'built by '}Node.js {format_version(node.version)}{source}",
        warnings=tuple(warnings),
        runtimes={name: [path, *(tools if manager.name != "npm" else ())] for name, path in runtimes.items()},
        task_env={**_ENV, **manager.env} if runs_node else {},
        task_path=("node_modules/.bin",),
        build_path=(*(each / "bin" for each in tools), executables),
        build_env={**_ENV, **manager.env, "NPM_CONFIG_AUDIT": "false", "NPM_CONFIG_FUND": "false"},
        host_env=host_env,
        install_commands=install,
        build_commands=build,
        finish_commands=finish,
        discarded=(*_CACHES, *(() if keeps_modules else ("node_modules",))),
        cache_key=compute_cache_key(node.version, read_npm_version(node)),
        check_output=partial(check_native_modules, architectures=_list_foreign_architectures(request, runs_node)),
    )


def _mentions_node(tokens: Collection[str], package: NodePackage) -> bool:
    return any(
        posixpath.basename(each) in _PROGRAMS or "node_modules/" in each or each.endswith((".js", ".mjs", ".cjs"))
        for each in tokens
    ) or any(name in tokens for name in ("next", "nuxt", "pm2", "tsx", "ts-node") if package.depends_on(name))


def _read_required_version(request: BuildRequest, package: NodePackage) -> tuple[str, str]:
    """Return the required Node.js version and the place that sets it. Both are empty if any version is acceptable."""
    if wanted := package.engines.get("node", "").strip():
        return wanted, f"{PACKAGE_JSON} (engines.node)"
    for name in (".nvmrc", ".node-version"):
        if name in request.files:
            lines = (
                each.partition("#")[0].strip() for each in read_user_file(request.directory / name, name).splitlines()
            )
            return next(filter(None, lines), ""), name
    return "", ""


def _is_acceptable_release(wanted: str, version: Version, lts_name: str) -> bool:
    """Return whether a release matches a range or an alias of nvm. Raises ValueError."""
    if wanted.lower().startswith("lts"):
        return bool(lts_name) and wanted[4:].lower() in {"", "*", lts_name.lower()}
    return wanted in {"node", "latest", "stable", "current", "system"} or satisfies_range(version, wanted)


def _choose_node(request: BuildRequest, package: NodePackage, warnings: list[str]) -> NodeInstallation:
    """Return the Node.js to build with: this host's if it is acceptable, and otherwise an official release."""
    wanted, source = _read_required_version(request, package)
    is_acceptable = partial(_is_acceptable_release, wanted)
    try:
        is_acceptable((0, 0, 0), "")
    except ValueError:
        raise InvalidArgument.at(
            source, "is not a valid Node.js version", wanted, "use a version such as 22.x"
        ) from None
    local = find_local_node(request.directory)
    local = local if local is not None and local.npm_directory is not None else None
    if local is not None and is_acceptable(local.version, local.lts_name):
        return local
    try:
        if (version := choose_release(request, is_acceptable)) is None:
            raise InvalidArgument.at(source or PACKAGE_JSON, "matches no Node.js release", wanted)
        return download_node(request, version)
    except Unavailable as error:
        remedy = (
            f"install Node.js {wanted}".rstrip() + f" and npm on this computer, or set {MIRROR_VARIABLE} to a mirror"
        )
        if local is None:
            missing = FailedPrecondition(f"the application needs Node.js, which is not installed: {error}")
            missing.add_note(remedy)
            raise missing from None
        warnings.append(
            f"{source} requires Node.js {wanted}, but {format_version(local.version)} is used instead: {error}; {remedy}"
        )
        return local


def _bundle_runtimes(request: BuildRequest, node: NodeInstallation, warnings: list[str]) -> dict[str, Path]:
    """Return the build's Node.js version for each architecture, or nothing if the nodes must provide Node.js."""
    try:
        return {
            name: copy_runtime(
                request, node if node.portable_architecture == name else download_node(request, node.version, name)
            )
            for name in request.choose_architectures().nodes
        }
    except Unavailable as error:
        warnings.append(
            f"Node.js {node.version[0]} must be installed on the nodes, because it can't be uploaded: {error}"
        )
        return {}


def _select_registry_variables(request: BuildRequest, node: NodeInstallation) -> dict[str, str]:
    """Return the variables that give a build the deployer's registry settings and download caches."""
    variables = {
        "NPM_CONFIG_USERCONFIG": os.path.expanduser("~/.npmrc"),
        "NPM_CONFIG_CACHE": os.path.expanduser("~/.npm"),
        "XDG_CACHE_HOME": str(request.cache / "downloads"),
    }
    # Point node-gyp at the installed Node.js headers, so that it compiles native modules without downloading them.
    if (node.prefix / "include/node/common.gypi").exists():
        variables["npm_package_config_node_gyp_nodedir"] = variables["npm_config_nodedir"] = str(node.prefix)
    own = {name: value for name, value in os.environ.items() if _HOST_VARIABLES.fullmatch(name)}
    overridden = {name.upper() for name in own}
    return {name: value for name, value in variables.items() if name.upper() not in overridden} | own


def _install_package_manager(
    request: BuildRequest, manager: PackageInstaller, node: NodeInstallation, executables: Path, env: Mapping[str, str]
) -> tuple[Path, ...]:
    """Return the directory with the package manager, or () if the npm that comes with Node.js is acceptable."""
    try:
        if manager.name == "npm" and satisfies_range(read_npm_version(node), manager.version):
            return ()
    except ValueError:  # The version is a tag, such as "latest", which the registry resolves.
        pass
    wanted = f"{manager.package}@{manager.version}"

    def install(staging: Path) -> None:
        request.report(f"installing {wanted}")
        host = select_host_variables()
        variables = {**host, **env, **_ENV, "PATH": f"{executables}{os.pathsep}{host['PATH']}"}
        command = (
            str(executables / "npm"),
            "install",
            "--global",
            "--ignore-scripts",
            "--prefix",
            str(staging),
            wanted,
        )
        try:
            subprocess.run(command, cwd=staging, env=variables, capture_output=True, timeout=TIMEOUT_S, check=True)
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            output = (error.stderr or b"").decode(errors="replace").strip()[-_ERROR_CHARACTERS_MAX:]
            failed = FailedPrecondition(f"cannot install {wanted}: {output or 'npm did not finish'}")
            failed.add_note(f"check packageManager and engines.{manager.name} in {PACKAGE_JSON}")
            raise failed from None

    return (get_or_build_directory(request.cache / "node", compute_cache_key(wanted), request.clock, install),)


def _list_commands(
    request: BuildRequest, package: NodePackage, manager: PackageInstaller, *, prunes: bool
) -> tuple[tuple[BuildCommand, ...], ...]:
    """Return the install, build, and finish commands, with Heroku's hooks in the places where Heroku runs them."""

    def run_script(name: str) -> tuple[BuildCommand, ...]:
        hint = (
            f"fix the {name} script in {PACKAGE_JSON}, or set {DISABLE_VARIABLE}=1 if the application needs no Node.js"
        )
        return (BuildCommand(f"{manager.name} run {shlex.quote(name)}", hint),) if name in package.scripts else ()

    hint = (
        f"if {manager.lock} doesn't match {PACKAGE_JSON}, run `{manager.name} install` and deploy again"
        if manager.lock
        else ""
    )
    start_lines = (*request.start_commands, package.scripts.get("start", ""))
    started = {token for line in start_lines for token in line.split()}
    needs_dev_dependencies = not started.isdisjoint(package.dev_dependencies.keys() - package.dependencies.keys())
    is_requested = request.env.get("NPM_CONFIG_PRODUCTION") == "false"
    has_unused = (package.dev_dependencies or package.has_workspaces) and not (needs_dev_dependencies or is_requested)
    prune = (BuildCommand(manager.prune),) if prunes and manager.prune and has_unused else ()
    return (
        (*run_script("heroku-prebuild"), BuildCommand(manager.install, hint)),
        run_script(package.build_script),
        (*prune, *run_script("heroku-cleanup")),
    )


def _collect_lock_warnings(request: BuildRequest, package: NodePackage, manager: PackageInstaller) -> list[str]:
    unused = [name for name in (*LOCK_FILES, "bun.lock", "bun.lockb") if name in request.files and name != manager.lock]
    warnings = [f"{name} is ignored, because {manager.name} installs the packages" for name in unused]
    if not manager.lock and (package.dependencies or package.dev_dependencies):
        warnings.append(
            f"{PACKAGE_JSON} has no lock file, so the next deployment may get different versions; "
            f"run `{manager.name} install` and commit the lock file"
        )
    return warnings


def _list_foreign_architectures(request: BuildRequest, runs_node: bool) -> list[str]:
    """Return the architectures of the nodes that run Node.js and have a different platform than this host."""
    own = normalize_architecture(platform.machine()) if platform.system() == "Linux" else ""
    return [name for name in request.choose_architectures().nodes if name != own] if runs_node else []


def check_native_modules(directory: Path, architectures: Collection[str]) -> None:
    """Raise FailedPrecondition if a package has native code, but none for Linux on one of the architectures."""
    if not architectures or not (directory / "node_modules").is_dir():
        return
    supported: dict[str, set[str]] = {}
    for name in walk_files(directory / "node_modules"):
        path = directory / "node_modules" / name
        if name.endswith(".node") and path.is_file() and (binary := read_binary_platform(path)) is not None:
            parts = name.rpartition("node_modules/")[2].split("/")
            found = supported.setdefault("/".join(parts[: 2 if parts[0].startswith("@") else 1]), set())
            found.add(normalize_architecture(binary.architecture))
    supported.pop("fsevents", None)  # Ignore fsevents, an optional dependency that is loaded only on macOS.
    if missing := sorted(name for name, found in supported.items() if not found.issuperset(architectures)):
        error = FailedPrecondition(
            f"these packages have native code for this computer, but not for Linux on {' and '.join(architectures)}: "
            f"{', '.join(missing)}"
        )
        error.add_note(
            "deploy from a Linux host with the nodes' architecture, such as a CI runner, or use a Dockerfile"
        )
        raise error
