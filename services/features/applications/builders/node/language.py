"""Decides whether an application needs Node.js to build or to run, and returns its toolchain."""

from __future__ import annotations

import os
import platform
import posixpath
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.applications.builders.build_step import TIMEOUT_S, select_host_variables
from swarmbus.features.applications.builders.node.distributions import (
    NodeInstallation,
    copy_runtime,
    find_local_node,
    link_executables,
    read_npm_version,
)
from swarmbus.features.applications.builders.node.fixed_port import with_port_redirection
from swarmbus.features.applications.builders.node.install_variables import select_install_variables
from swarmbus.features.applications.builders.node.installation_sources import (
    MIRROR_HINT,
    ensure_host_node,
    ensure_pinned_node,
    ensure_portable_node,
    is_acceptable_release,
    update_host_node,
)
from swarmbus.features.applications.builders.node.native_modules import (
    format_version_remedy,
    list_native_module_remedies,
)
from swarmbus.features.applications.builders.node.package_managers import (
    PackageInstaller,
    choose_package_manager,
    list_resolution_remedies,
    without_frozen_lock,
)
from swarmbus.features.applications.builders.node.version_ranges import Version, format_version, satisfies_range
from swarmbus.features.applications.builders.pins import Pin, report_unavailable_pin
from swarmbus.features.applications.builders.sensitive_files import REGISTRY_FILES
from swarmbus.features.applications.builders.toolchain import (
    CREDENTIAL_NAME,
    PLACEHOLDER,
    BuildCommand,
    BuildRequest,
    CachedOutput,
    Toolchain,
)
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.detection.command_tokens import list_command_lines, list_command_tokens
from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.node import (
    LOCK_FILES,
    NEXT_SERVER,
    NUXT_SERVER,
    PACKAGE_JSON,
    NodePackage,
    mentions_node,
    read_node_package,
    split_build_script,
    suggest_node_adapter,
)
from swarmbus.features.applications.detection.node_workspaces import read_workspace_members, sort_with_dependencies
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.source_tree import read_optional_text
from swarmbus.features.applications.detection.static_site import SERVE, is_static_site
from swarmbus.features.applications.special_variables import DISABLE_FROZEN_LOCKFILE, NODE_VERSION
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.operations.cancelable_process import run_cancelable
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.spec.text_files import read_user_file

DISABLE_VARIABLE: Final = "DISABLE_NODE"
_OTHER_PROGRAMS: Final = frozenset({"python", "python3", "ruby", "bundle", "php", "java"})
_PREBUILT_WARNING: Final = (
    "node_modules is among the uploaded files, so no packages are installed and no build script runs; "
    "to run them, don't commit or include it"
)
_ENV: Final = {"NODE_ENV": "production", "NPM_CONFIG_UPDATE_NOTIFIER": "false"}
_HOST_VARIABLES: Final = re.compile(r"(?i)npm_config_.*|yarn_(npm_.*|registry)|npm_token|node_auth_token")
"""Matches the deployer's variables that configure access to package registries."""
_CACHES: Final = ("node_modules/.cache", ".next/cache", ".yarn/cache", ".angular", ".parcel-cache")
_PNPM_COPIES: Final = {f"{tool}_config_package_import_method": "clone-or-copy" for tool in ("npm", "pnpm")}
"""Keeps pnpm from linking files to its store, through which one build could change the cached output of another."""
_FRONT_END: Final = re.compile(r"(?:[\w-]+/)?(?:frontend|front-end|client|web|webapp|ui)")
_INSTALL_INPUTS: Final = re.compile(
    r"(?:.*/)?(?:package\.json|\.npmrc|\.yarnrc|.*\.patch|.*\.prisma|prisma\.config\..*)"
)
_INSTALL_SCRIPTS: Final = frozenset(
    {"preinstall", "install", "prepublish", "preprepare", "postprepare", "dependencies"}
)
_REPLAYED_SCRIPTS: Final = ("postinstall", "prepare")
_REPEATABLE_COMMAND: Final = re.compile(
    r"\s*(?:npx )?(?:husky(?: install)?|patch-package|prisma generate|nux[ti] prepare|svelte-kit sync|true|echo ''|)\s*"
)
"""Matches the commands of install scripts whose changes to node_modules depend only on ``_INSTALL_INPUTS``."""
_LOCAL_PACKAGE: Final = re.compile(r'"file:|@(?:file:|link:|\.\.?/)')
"""Matches a lock file's entry for a local package, which can also be an override or an indirect dependency."""
_LOCKED_ENGINE: Final = re.compile(r"""\bengines"?: \{[^}]*?\bnode"?: ["']?([^"',}]+)""")
"""Matches the Node.js versions that a package supports, in a lock file of npm or pnpm."""
_NATIVE_PACKAGES: Final = frozenset({"next", "sharp", "sqlite3", "better-sqlite3", "canvas"})
"""Common packages that install native modules for only one platform."""
_OTHER_PLATFORM: Final = re.compile(
    r"(?im)^(?:npm_config_)?(?:os|cpu|(?:target_)?(?:platform|arch)|omit|optional) ?=|supportedArchitectures"
)
_NUMBER_MAX: Final = 99
_SUGGESTED_MAJOR: Final = 26
_STANDALONE_TOKENS: Final = frozenset(
    {"node", "npm", "run", "start", "exec", "HOST", "HOSTNAME", "0.0.0.0", "LISTEN_HOST", "-0.0.0.0"}  # noqa: S104
)
_COPY_NEXT_ASSETS: Final = (
    "if [ -d .next/standalone/.next ]; then [ ! -d .next/static ] || cp -R .next/static .next/standalone/.next/; "
    "[ ! -d public ] || cp -R public .next/standalone/; fi"
)
_ERROR_CHARACTERS_MAX: Final = 1000
_ENV_FILE: Final = re.compile(
    r"(?:--env-file[= ]|\benv-cmd (?:-f|--file) )(?:\./)?(\.?[\w-][\w.-]*)(?![\w./-])|\benv-cmd (?!-\w|--\w)"
)
"""Matches a command that fails without a file of variables. The default of env-cmd is ``.env``."""
_MIGRATION_TOOLS: Final = frozenset(
    {"knex", "sequelize", "sequelize-cli", "typeorm", "mikro-orm", "prisma", "drizzle-kit"}
)
_CONFIG_LOADERS: Final = ("dotenv", "ts-node", "tsx", "@babel/register")
"""Packages that a migration tool or its configuration file loads, although no command names them."""


class _Project(Struct, frozen=True):
    """A ``package.json`` with its workspace members, and what the application's processes use of them."""

    package: NodePackage
    members: Mapping[str, NodePackage]
    used: Sequence[str]
    """The paths of the members that the application needs, in build order."""
    tokens: frozenset[str]
    standalone: str
    """The entry file of a server that includes its own packages, if the processes run nothing else."""

    @property
    def packages(self) -> dict[str, NodePackage]:
        """The root and the used members, by path."""
        return {path: self.members[path] for path in self.used} | {"": self.package}


def prepare_node(request: BuildRequest) -> Toolchain | None:
    """Return the toolchain of an application that has a ``package.json`` and needs it. Raises a SwarmError."""
    if request.is_set(DISABLE_VARIABLE):
        return None
    return (_prepare_package(request) if PACKAGE_JSON in request.files else None) or _prepare_front_end(request)


def predict_foreign_modules(request: BuildRequest) -> str:
    """Return the reason to expect native modules that the nodes can't load, or an empty string if in doubt."""
    is_custom = request.command or any(name.startswith("node_modules/") for name in request.files)
    if (
        is_custom
        or request.is_set(DISABLE_VARIABLE)
        or {PACKAGE_JSON, GO_MOD, *DEPENDENCY_FILES} & {*request.files} != {PACKAGE_JSON}
    ):
        return ""
    project = _read_project(request)
    native = _NATIVE_PACKAGES & {*each.dependencies for each in project.packages.values()}
    if not native or project.standalone or project.tokens & _OTHER_PROGRAMS or is_static_site(request.start_commands):
        return ""
    settings = [_read_registry_settings(request), *map("=".join, {**os.environ, **request.env}.items())]
    settings += [read_optional_text(request.directory / name) for name in (PACKAGE_JSON, "pnpm-workspace.yaml")]
    nodes = request.choose_architectures().nodes
    is_suitable = platform.system() == "Linux" and normalize_architecture(platform.machine()) in nodes
    if is_suitable or any(map(_OTHER_PLATFORM.search, settings)):
        return ""
    return f"{min(native)} has native code, and this computer doesn't run Linux on {' or '.join(nodes)}"


def _prepare_front_end(request: BuildRequest) -> Toolchain | None:
    """Return the toolchain that builds the front end in a subdirectory, which a build command can select."""
    paths = [name.removesuffix(f"/{PACKAGE_JSON}") for name in request.files if name.endswith(f"/{PACKAGE_JSON}")]
    if request.command:
        paths = [
            x for x in paths if re.search(rf"cd {re.escape(shlex.quote(x))} && (p?npm|yarn|bun) run ", request.command)
        ]
    elif {*DEPENDENCY_FILES, GO_MOD}.isdisjoint(request.files):
        return None
    for path in paths if request.command else filter(_FRONT_END.fullmatch, paths):
        package = read_node_package(request.directory / path)
        if package is None or not (package.build_script or request.command):
            continue
        files, private = (
            [name.removeprefix(f"{path}/") for name in names if name.startswith(f"{path}/")]
            for names in (request.files, request.build_only_files)
        )
        lines = [each for each in request.start_commands if each.startswith(f"cd {path} ")] or [f"{SERVE} {path}"]
        if found := _prepare_package(
            replace(
                request, directory=request.directory / path, files=files, build_only_files=private, start_commands=lines
            )
        ):
            install, build, finish = (
                tuple(replace(each, directory=posixpath.normpath(f"{path}/{each.directory}")) for each in commands)
                for commands in (found.install_commands, found.build_commands, found.finish_commands)
            )
            return replace(
                found,
                summary=f"{path} {found.summary}",
                task_path=tuple(f"{path}/{each}" for each in found.task_path),
                install_commands=install,
                build_commands=build,
                finish_commands=finish,
                discarded=tuple(f"{path}/{each}" for each in found.discarded),
            )
    return None


def _read_project(request: BuildRequest) -> _Project:
    package = read_node_package(request.directory)
    assert package is not None, "the file is among the application's files"
    members = read_workspace_members(request.directory)
    members = {path: each for path, each in members.items() if f"{path}/{PACKAGE_JSON}" in request.files}
    tokens = list_command_tokens(request.directory, request.start_commands, [package.scripts])
    has_other_server = not {*DEPENDENCY_FILES, GO_MOD}.isdisjoint(request.files)
    selected = [
        path
        for path, each in members.items()
        if each.name in tokens
        or any(f"{token}/".startswith(f"{path}/") for token in tokens)
        or (has_other_server and _FRONT_END.fullmatch(path))
    ]
    for path in selected:
        scripts = [package.scripts, members[path].scripts]
        tokens |= list_command_tokens(request.directory / path, request.start_commands, scripts)
    rest = tokens - _STANDALONE_TOKENS
    is_standalone = rest in ({NUXT_SERVER}, {NEXT_SERVER}) and request.env.get("NPM_CONFIG_PRODUCTION") != "false"
    return _Project(
        package, members, sort_with_dependencies(members, selected), tokens, min(rest) if is_standalone else ""
    )


def _prepare_package(request: BuildRequest) -> Toolchain | None:
    project = _read_project(request)
    package, tokens = project.package, project.tokens
    is_site = is_static_site(request.start_commands)
    has_other_language = not {*DEPENDENCY_FILES, GO_MOD}.isdisjoint(request.files) or bool(tokens & _OTHER_PROGRAMS)
    runs_node = not is_site and (
        not has_other_language or any(mentions_node(tokens, each) for each in project.packages.values())
    )
    # A site needs node_modules only if it is served from the directory that contains it.
    keeps_modules = (not is_site or "." in tokens) and not project.standalone
    has_build = any(each.build_script for each in project.packages.values()) or "postinstall" in package.scripts
    if not (runs_node or has_build or request.command or (package.dependencies and keeps_modules)):
        return None
    warnings: list[str] = []
    manager = choose_package_manager(request.directory, request.files, package)
    if manager.lock and request.is_set(DISABLE_FROZEN_LOCKFILE):
        manager = without_frozen_lock(manager)
        warnings.append(f"{DISABLE_FROZEN_LOCKFILE} is set, so the packages may differ from {manager.lock}")
    pin = Pin("Node.js", request.env.get(NODE_VERSION, ""), _read_required_version(request, package)[0])
    node = update_host_node(request, _choose_node(request, package, pin.read_runtime(request, "node"), warnings))
    executables = link_executables(request, node)
    host_env = _select_registry_variables(request, node)
    install_tools = partial(_install_tools, request, project, manager, node, executables, host_env)
    runtimes = _bundle_runtimes(request, node, warnings) if runs_node else {}
    # Uploaded dependencies are used as they are, because they may have been patched or built for the nodes.
    is_prebuilt = keeps_modules and any(name.startswith("node_modules/") for name in request.files)
    install, build, finish = (
        ((), (), ()) if is_prebuilt else _list_commands(request, project, manager, node.version, prunes=keeps_modules)
    )
    warnings += [_PREBUILT_WARNING] if is_prebuilt else []
    source = " from conda-forge" if node.is_from_conda else ""
    source += f" with packages from {manager.lock}" if install and manager.lock else ""
    adapters = {each.sveltekit_adapter for each in project.packages.values()}
    # SvelteKit's adapter-auto builds a Node.js server only if it detects a platform that needs one.
    build_env = {"NPM_CONFIG_AUDIT": "false", "NPM_CONFIG_FUND": "false"} | (
        {"GCP_BUILDPACKS": "true"} if "auto" in adapters else {}
    )
    task_env = {"PROTOCOL_HEADER": "x-forwarded-proto"} if adapters & {"auto", "node"} else {}
    unused: tuple[str, ...] = (*_CACHES, *(() if keeps_modules else ("node_modules",)))
    if project.standalone == NEXT_SERVER:
        unused += (".next/server", ".next/static")
    settings = [*_read_registry_settings(request).splitlines(), *sorted(map("=".join, host_env.items()))]
    settings = [
        each for each in settings if not CREDENTIAL_NAME.search(each)
    ]  # A new token installs the same packages.
    toolchain = Toolchain(
        summary=f"{'' if runtimes else 'built by '}Node.js {format_version(node.version)}{source}",
        version=f"Node.js {format_version(node.version)}" if runtimes else "",
        warnings=tuple(warnings),
        advice=() if is_prebuilt else tuple(_collect_lock_warnings(request, package, manager)),
        runtimes={name: [path, *install_tools(name)] for name, path in runtimes.items()},
        task_env={**_ENV, **manager.env, **task_env} if runs_node else {},
        task_path=tuple(posixpath.join(path, "node_modules/.bin") for path in (*reversed(project.used), "")),
        build_path=(*(each / "bin" for each in install_tools("")), executables),
        build_env={**_ENV, **manager.env, **build_env},
        host_env=host_env | (_PNPM_COPIES if manager.name == "pnpm" else {}),
        install_commands=install,
        build_commands=build,
        finish_commands=finish,
        compiles_front_end=bool(build) or "postinstall" in package.scripts,
        discarded=tuple(posixpath.join(path, name) for path in ("", *project.members) for name in unused),
        cache_key=compute_cache_key(node.version, read_npm_version(node), settings),
        pins=pin.encode({"node": format_version(node.version)}),
    )
    return with_port_redirection(request, toolchain) if runs_node else toolchain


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
    if found := re.search(r"(?m)^node(?:js)?[ \t]+([\d.]+)", read_optional_text(request.directory / ".tool-versions")):
        return found[1], ".tool-versions"
    return "", ""


def _find_unmet_minimum(request: BuildRequest, version: Version) -> tuple[str, str]:
    """Return the next major version that the locked packages need, and its source. Both are empty if none does."""
    minimums, source = [], ""
    for lock in (name for name in LOCK_FILES if name in request.files):
        for wanted in set(_LOCKED_ENGINE.findall(read_optional_text(request.directory / lock))):
            with suppress(ValueError):
                if satisfies_range((_NUMBER_MAX, 0, 0), wanted):
                    minimums.append(wanted)
                    source = source if satisfies_range(version, wanted) else f"a package in {lock}"
    if source:
        for major in range(version[0] + 1, _NUMBER_MAX):
            if all(satisfies_range((major, _NUMBER_MAX, 0), wanted) for wanted in minimums):
                return f"{major}.x || {major + 1}.x" if major % 2 else f"{major}.x", source  # Even versions are LTS.
    return "", ""


def _choose_node(request: BuildRequest, package: NodePackage, pinned: str, warnings: list[str]) -> NodeInstallation:
    """Return the Node.js to build with: the pinned one or this host's if it is acceptable, or else a downloaded one."""
    local = find_local_node(request.directory)
    local = local if local is not None and local.npm_directory is not None else None
    wanted, source = _read_required_version(request, package)
    text = request.env.get(NODE_VERSION, "").strip()
    if pinned:
        try:
            local = ensure_pinned_node(request, pinned, text or wanted, local)
        except Unavailable as error:
            fallback = _choose_node(request, package, "", warnings)
            if format_version(fallback.version) != pinned:
                report_unavailable_pin(request, f"Node.js {pinned}", error)
            return fallback
    if text:
        # An unusable value isn't an error, because the variable may have been set for another purpose.
        try:
            with suppress(ValueError):
                if (named := ensure_host_node(request, text, local)) is not None:
                    return named
            warnings.append(f"{NODE_VERSION} is ignored, because {text[:40]!r} matches no Node.js release")
        except (Unavailable, FailedPrecondition) as error:
            warnings.append(f"{NODE_VERSION} is ignored, because {text[:40]!r} cannot be installed: {error}")
    if local is not None and not wanted:
        wanted, source = _find_unmet_minimum(request, local.version)

    def reject(reason: str) -> InvalidArgument:
        major = local.version[0] if local else _SUGGESTED_MAJOR
        hint = f"to use another version, {format_version_remedy(major)}"
        return InvalidArgument.at(source or PACKAGE_JSON, reason, wanted, hint)

    try:
        is_acceptable_release(wanted, (0, 0, 0), "")
    except ValueError:
        raise reject("is not a valid Node.js version") from None
    try:
        node = ensure_host_node(request, wanted, local)
    except Unavailable as error:
        remedy = f"install Node.js {wanted}".rstrip() + f" and npm on this computer; or, {MIRROR_HINT}"
        if local is None:
            raise UnsuitableHost(
                f"the application needs Node.js, which is not installed: {error}", is_temporary=True, hint=remedy
            ) from None
        warnings.append(
            f"{source} requires Node.js {wanted}, but {format_version(local.version)} is used instead: {error}; {remedy}"
        )
        return local
    if node is None:
        raise reject("matches no Node.js release")
    return node


def _bundle_runtimes(request: BuildRequest, node: NodeInstallation, warnings: list[str]) -> dict[str, Path]:
    """Return the build's Node.js version for each architecture, or nothing if the nodes must provide Node.js."""
    try:
        return {
            name: copy_runtime(request, ensure_portable_node(request, node, name))
            for name in request.choose_architectures().nodes
        }
    except Unavailable as error:
        warnings.append(
            f"Node.js {node.version[0]} must be installed on the nodes, because it can't be uploaded: {error}; {MIRROR_HINT}"
        )
        return {}


def _read_registry_settings(request: BuildRequest) -> str:
    files = [top / name for top in (Path(os.path.expanduser("~")), request.directory) for name in REGISTRY_FILES]
    files += [Path(value) for name, value in os.environ.items() if name.upper() == "NPM_CONFIG_USERCONFIG"]
    return "\n".join(filter(None, map(read_optional_text, files)))


def _select_registry_variables(request: BuildRequest, node: NodeInstallation) -> dict[str, str]:
    """Return the variables that give a build the deployer's registry settings and download caches."""
    variables = {
        "NPM_CONFIG_USERCONFIG": os.path.expanduser("~/.npmrc"),
        "NPM_CONFIG_CACHE": os.path.expanduser("~/.npm"),
        "XDG_CACHE_HOME": str(request.cache / "downloads"),
        "XDG_DATA_HOME": str(request.cache / "downloads/data"),  # The package stores of pnpm and of Yarn 2 and later.
    }
    # Point node-gyp at the installed Node.js headers, so that it compiles native modules without downloading them.
    if (node.prefix / "include/node/common.gypi").exists():
        variables["npm_package_config_node_gyp_nodedir"] = variables["npm_config_nodedir"] = str(node.prefix)
    if node.is_from_conda:  # For --openssl-legacy-provider, which webpack 4 needs.
        variables["OPENSSL_MODULES"] = str(node.prefix / "lib/ossl-modules")
    named = set(re.findall(r"\$\{?(\w+)", _read_registry_settings(request)))
    own = {name: value for name, value in os.environ.items() if _HOST_VARIABLES.fullmatch(name) or name in named}
    overridden = {name.upper() for name in own}
    return {name: value for name, value in variables.items() if name.upper() not in overridden} | own


def _install_tools(
    request: BuildRequest,
    project: _Project,
    manager: PackageInstaller,
    node: NodeInstallation,
    executables: Path,
    env: Mapping[str, str],
    architecture: str,
) -> Iterator[Path]:
    """Yield the directories with the package manager and with Bun, for Linux nodes or, without one, for this host."""
    if manager.name == "bun" or not project.tokens.isdisjoint({"bun", "bunx"}):
        system = "linux" if architecture else platform.system().lower()
        cpu = (architecture or normalize_architecture(platform.machine())).replace("x86_64", "x64")
        version = manager.version if manager.name == "bun" else "1"
        yield _install_tool(request, "bun", f"@oven/bun-{system}-{cpu}@{version}", executables, env)
    with suppress(ValueError):  # The version is a tag, such as "latest", which the registry resolves.
        if manager.name == "npm" and (architecture or satisfies_range(read_npm_version(node), manager.version)):
            return
    if manager.name != "bun":
        yield _install_tool(request, manager.name, f"{manager.package}@{manager.version}", executables, env)


def _install_tool(request: BuildRequest, name: str, wanted: str, executables: Path, env: Mapping[str, str]) -> Path:
    """Return a cached directory with a package from the npm registry, whose executables are in ``bin``."""

    def install(staging: Path) -> None:
        request.report(f"installing {wanted}")
        host = select_host_variables()
        variables = {**host, **env, **_ENV, "PATH": f"{executables}{os.pathsep}{host['PATH']}"}
        command = (
            str(executables / "npm"),
            "install",
            "--global",
            "--ignore-scripts",
            *(["--force"] if name == "bun" else []),  # Allow a package for another platform.
            "--prefix",
            str(staging),
            wanted,
        )
        done = run_cancelable(command, f"npm install {wanted}", request.canceled, TIMEOUT_S, cwd=staging, env=variables)
        if done.returncode:
            output = done.stderr.strip()[-_ERROR_CHARACTERS_MAX:]
            raise FailedPrecondition(
                f"cannot install {wanted}: {output or 'npm did not finish'}",
                hint=f"check packageManager and engines.{name} in {PACKAGE_JSON}",
            )
        if name == "bun":
            (staging / "bin").mkdir(exist_ok=True)
            next(staging.glob("lib/node_modules/@oven/*/bin/bun")).replace(staging / "bin/bun")
            (staging / "bin/bunx").symlink_to("bun")

    return get_or_build_directory(request.cache / "node", compute_cache_key(wanted), request.clock, install)


def _list_commands(
    request: BuildRequest, project: _Project, manager: PackageInstaller, version: Version, *, prunes: bool
) -> tuple[tuple[BuildCommand, ...], ...]:
    """Return the install, build, and finish commands, with Heroku's hooks in the places where Heroku runs them."""
    package = project.package

    def run_script(name: str, path: str = "") -> tuple[BuildCommand, ...]:
        file = posixpath.join(path, PACKAGE_JSON)
        skip = format_env_hint(f"{DISABLE_VARIABLE}=1")
        hint = f"fix the {name} script in {file}; if the application needs no Node.js, {skip}"
        command = BuildCommand(f"{manager.name} run {shlex.quote(name)}", hint, directory=path)
        if name == project.packages[path].build_script and (line := _omit_migration(request, project.packages[path])):
            shortened = BuildCommand(line, hint, label=f"the {name} script without its migration", directory=path)
            return (*run_script(f"pre{name}", path), shortened, *run_script(f"post{name}", path))
        return (command,) if name in project.packages[path].scripts else ()

    hint = (
        f"if {manager.lock} doesn't match {PACKAGE_JSON}, run `{manager.name} install` and deploy again"
        if manager.lock
        else ""
    )
    members = tuple(*run_script(project.members[path].build_script, path) for path in project.used)
    # The root's build script usually builds every member, which is more than one member's processes need.
    runs_in_member = all(line.startswith("cd ") for line in request.start_commands) and package.build_script == "build"
    finish = [BuildCommand(_COPY_NEXT_ASSETS, label="copy assets")] if NEXT_SERVER in project.tokens else []
    if package.sveltekit_adapter == "auto" and any(each.endswith("node build") for each in request.start_commands):
        # Early versions of adapter-auto succeed without building a server.
        finish.append(BuildCommand("test -f build/index.js", suggest_node_adapter(request.directory, package)))
    if (
        prunes
        and manager.prune
        and (package.dev_dependencies or project.members)
        and request.env.get("NPM_CONFIG_PRODUCTION") != "false"
    ):
        # The comment makes the cache key depend on the programs that decide whether the command runs.
        line = f"{manager.prune} # {compute_cache_key(sorted(project.tokens))}"
        finish.append(BuildCommand(line, label=manager.prune, is_needed=partial(_can_prune, project)))
    return (
        (
            *run_script("heroku-prebuild"),
            BuildCommand(
                manager.install,
                hint,
                cached=_describe_install(request, project, manager),
                diagnose=lambda text: list_native_module_remedies(text, version[0]) or list_resolution_remedies(text),
            ),
            *_create_missing_env_files(request, project),
        ),
        members if members and runs_in_member else run_script(package.build_script) or members,
        (*finish, *run_script("heroku-cleanup")),
    )


def _omit_migration(request: BuildRequest, package: NodePackage) -> str:
    """Return the build script without its migration, if that can't reach its database and a process migrates instead."""
    migrations, others = split_build_script(package, request.start_commands)
    is_unreachable = any(f"{PLACEHOLDER}.invalid" in each for each in request.env.values())
    is_replaced = any(re.search(r"migrat|\bpush\b|:deploy\b", each) for each in request.start_commands)
    return " && ".join(others or ["true"]) if migrations and is_unreachable and is_replaced else ""


def _create_missing_env_files(request: BuildRequest, project: _Project) -> Iterator[BuildCommand]:
    """Yield commands that create the files that scripts load variables from. Tasks get their variables directly."""
    for path, package in project.packages.items():
        commands = [*request.start_commands, request.command or f"npm run {package.build_script}"]
        lines = list_command_lines(request.directory / path, commands, [package.scripts])
        names = {posixpath.join(path, found[1] or ".env") for line in lines for found in _ENV_FILE.finditer(line)}
        for name in sorted(names - {*request.files, *request.build_only_files}):
            yield BuildCommand(f"touch -- {shlex.quote(name)}", label=f"create an empty {name}")


def _describe_install(request: BuildRequest, project: _Project, manager: PackageInstaller) -> CachedOutput | None:
    """Return the reusable output of the installation, or None if it can depend on any of the application's files.

    Only npm and Yarn 1 need this, because the others copy packages from a store that builds share.
    """
    package, members = project.package, project.members.values()
    versions = [
        version
        for each in (package, *members)
        for version in (*each.dependencies.values(), *each.dev_dependencies.values())
    ]
    replayed = [name for name in _REPLAYED_SCRIPTS if name in package.scripts]
    if (
        manager.package not in {"npm", "yarn"}
        or not manager.lock
        or "binding.gyp" in request.files
        or any(each.startswith(("file:", "link:", ".")) for each in versions)
        or _LOCAL_PACKAGE.search(read_optional_text(request.directory / manager.lock))
        or package.scripts.keys() & {"heroku-prebuild", *_INSTALL_SCRIPTS}
        or any(each.scripts.keys() & {*_INSTALL_SCRIPTS, *_REPLAYED_SCRIPTS} for each in members)
        or not all(
            _REPEATABLE_COMMAND.fullmatch(e) for name in replayed for e in re.split("[&|;]", package.scripts[name])
        )
    ):
        return None
    files = (*request.files, *request.build_only_files)
    inputs = [name for name in files if _INSTALL_INPUTS.fullmatch(name) and (request.directory / name).is_file()]
    lock, *settings = (read_optional_text(request.directory / name) for name in (manager.lock, *inputs))
    return CachedOutput(
        (manager.lock, *inputs),
        tuple(posixpath.join(path, "node_modules") for path in ("", *project.members)),
        " && ".join(f"{manager.name} run {name}" for name in replayed),
        select_install_variables(request.env, lock, " ".join((*settings, _read_registry_settings(request)))),
    )


def _can_prune(project: _Project, directory: Path) -> bool:
    """Return whether the processes use only production dependencies, either as programs or as modules."""
    named = project.tokens | {
        "/".join(each.rpartition("node_modules/")[2].split("/")[: 1 + ("@" in each)]) for each in project.tokens
    }
    programs = {posixpath.basename(each) for each in project.tokens if "/" not in each or ".bin/" in each}
    production = {*each.dependencies for each in project.packages.values()}
    if programs & _MIGRATION_TOOLS:
        named |= set(_CONFIG_LOADERS)
    if programs & {"nodemon", "ts-node", "ts-node-dev"} and any(each.endswith(".ts") for each in project.tokens):
        named |= {"ts-node", "typescript", "@types/node"}
    for path, package in project.packages.items():
        if not named.isdisjoint(package.dev_dependencies.keys() - production):
            return False
        for link in (directory / path / "node_modules/.bin" / name for name in programs):
            # pnpm writes a script that names the package's file, and the others create a link to that file.
            target = os.readlink(link) if link.is_symlink() else read_optional_text(link)
            if target and not any(f"{top}/{name}/" in target for name in production for top in ("..", "node_modules")):
                return False
    return True


def _collect_lock_warnings(request: BuildRequest, package: NodePackage, manager: PackageInstaller) -> list[str]:
    unused = [name for name in LOCK_FILES if name in request.files and name != manager.lock]
    warnings = [f"{name} is ignored, because {manager.name} installs the packages" for name in unused]
    if not manager.lock and (package.dependencies or package.dev_dependencies):
        warnings.append(
            f"{PACKAGE_JSON} has no lock file, so the next deployment may get different versions; "
            f"run `{manager.name} install` and commit the lock file"
        )
    return warnings
