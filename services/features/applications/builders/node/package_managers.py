"""Chooses npm, Yarn, pnpm, or Bun for an application, with the version and the commands that its lock file needs."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import field
from msgspec.structs import replace

from swarmbus.features.applications.builders.node.version_ranges import parse_version, satisfies_range
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.detection.node import (
    LOCK_FILES,
    PACKAGE_JSON,
    NodePackage,
)
from swarmbus.features.applications.detection.node_workspaces import PNPM_WORKSPACE
from swarmbus.features.applications.special_variables import DISABLE_FROZEN_LOCKFILE
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.value import FrozenStruct

_UNFROZEN: Final = {
    "npm": ("npm ci", "npm install"),
    "yarn": (" --frozen-lockfile| --immutable", ""),
    "pnpm": ("--frozen-lockfile", "--no-frozen-lockfile"),
    "bun": (" --frozen-lockfile", ""),
}
"""For each package manager: the part of its command that forbids changes to the lock file, and its replacement."""
_OUTDATED_LOCK: Final = re.compile(
    r"are in sync|can only install (?:packages )?with an existing|lockfile needs to be updated|YN0028|lockfile is frozen"
    r"|ERR_PNPM_(?:OUTDATED_LOCKFILE|LOCKFILE_\w+|FROZEN_LOCKFILE\w+|NO_LOCKFILE)"
)
_HEADER_BYTES: Final = 4096
_PNPM_VERSIONS: Final = {"5.3": "6", "5.4": "7", "6.0": "8", "6.1": "8"}
"""The major version of pnpm that writes each of the older lock file formats."""
_LOCKED_PNPM: Final = re.compile(
    r"packageManagerDependencies:.*?\s+pnpm:\s+specifier: [^\n]*\s+version: ([\d.]+)", re.DOTALL
)
_YARN_VERSIONS: Final = {"4": "2", "5": "3", "6": "3"}
"""The major version of Yarn that writes each of the older lock file formats since Yarn 2."""


class PackageInstaller(FrozenStruct):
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
        hint = "use npm, Yarn, pnpm, or Bun, or deploy with a Dockerfile"
        raise InvalidArgument.at(f"{PACKAGE_JSON}: packageManager", "is not supported", package.package_manager, hint)
    lock = next((name for name, owner in LOCK_FILES.items() if name in files and named in {"", owner}), "")
    name = named or LOCK_FILES.get(lock, "npm")
    version = pinned or package.engines.get(name, "")
    if not re.fullmatch(r"[\w.*^~<>=| -]*", version):
        raise InvalidArgument.at(PACKAGE_JSON, f"has an invalid {name} version", version, "use a version such as 10.x")
    header = _read_header(directory / lock) if lock else ""
    if name == "yarn":  # Its major version selects the package, and a range may not start with that.
        return _describe_yarn(pinned if pinned[:1].isdigit() else "", version, lock, header)
    if name == "pnpm":
        return _describe_pnpm(version, lock, header, has_workspace_file=PNPM_WORKSPACE in files)
    if name == "bun":
        # Bun deletes a lock file without packages, which counts as a change.
        is_frozen = lock and (package.dependencies or package.dev_dependencies or package.workspaces)
        install = f"bun install --backend=copyfile{' --frozen-lockfile' if is_frozen else ''}"
        return PackageInstaller(name=name, package=name, version=version or "1", lock=lock, install=install, prune="")
    # --production is the only spelling that every npm version accepts.
    install = f"npm {'ci' if lock else 'install'} --production=false"
    prune = "npm prune --production"
    return PackageInstaller(name=name, package=name, version=version, lock=lock, install=install, prune=prune)


def without_frozen_lock(manager: PackageInstaller) -> PackageInstaller:
    """Return a package manager that updates the build's copy of an outdated lock file."""
    env = {"YARN_ENABLE_IMMUTABLE_INSTALLS": "false"} if manager.name == "yarn" else {}
    return replace(manager, install=re.sub(*_UNFROZEN[manager.name], manager.install), env={**manager.env, **env})


def list_resolution_remedies(output: str) -> list[str]:
    """Return the remedy for a failed installation, if the package manager rejected the versions of the packages."""
    if re.search(r"(?m)^npm (?:error|ERR!) code ERESOLVE", output):
        step = format_env_hint("NPM_CONFIG_LEGACY_PEER_DEPS=true")
        return [f"to ignore conflicts between peer dependencies, as npm 6 did, {step}"]
    if _OUTDATED_LOCK.search(output):
        step = format_env_hint(f"{DISABLE_FROZEN_LOCKFILE}=1")
        return [f"to install versions that the lock file doesn't have, {step}"]
    return []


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
    if locked := _LOCKED_PNPM.search(header):
        default = locked[1]
    with suppress(ValueError):  # The version is a tag, such as "latest", which the registry resolves.
        # A range alone would select the newest major version, which may reject the lock file.
        if satisfies_range(parse_version(f"{default}.999.999"), version):
            version = default
    return PackageInstaller(
        name="pnpm",
        package="pnpm",
        version=version,
        lock=lock,
        install=f"pnpm install --prod=false{' --frozen-lockfile' if lock else ''}",
        # Don't remove development dependencies in a workspace, because pnpm doesn't prune workspace members correctly.
        prune="" if has_workspace_file else "CI=true pnpm prune --prod --config.ignore-scripts=true",
        # Since version 11, pnpm would otherwise reinstall the packages in each task, because the store has moved.
        env={"pnpm_config_verify_deps_before_run": "false"},
    )


def _read_header(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(_HEADER_BYTES).decode(errors="replace")
