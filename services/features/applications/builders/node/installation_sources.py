"""Provides an official release of Node.js or, if that fails, a build from conda-forge."""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

from swarmbus.features.applications.builders.node.distributions import (
    MIRROR_VARIABLE,
    TIMEOUT_S,
    NodeInstallation,
    choose_release,
    download_node,
)
from swarmbus.features.applications.builders.node.version_ranges import (
    Version,
    format_version,
    parse_version,
    satisfies_range,
)
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.kit.errors import Unavailable
from swarmbus.operations.packages import downloads
from swarmbus.operations.packages.conda_archives import SHARED_LIBRARY, remove_unused_libraries
from swarmbus.operations.packages.conda_runtimes import CondaRecipe, CondaRuntime, CondaSelection, get_host_platform
from swarmbus.operations.packages.runtime_request import build_update_error

MIRROR_HINT: Final = f"to use a mirror, set {MIRROR_VARIABLE}, or {downloads.MIRROR_VARIABLE} for {downloads.CHANNEL}"
_MAJORS: Final = range(60)
_LTS_NAMES: Final = {
    **dict.fromkeys(_MAJORS[4::2], "*"),
    10: "dubnium",
    12: "erbium",
    14: "fermium",
    16: "gallium",
    18: "hydrogen",
    20: "iron",
    22: "jod",
    24: "krypton",
    26: "lithium",
}
"""The code names of the LTS versions, which conda-forge doesn't record."""


def _finish_installation(prefix: Path) -> None:
    remove_unused_libraries(prefix)
    # Native modules expect the headers of libuv, OpenSSL, and zlib among those of Node.js.
    for header in prefix.glob("include/*"):
        if header.name != "node" and not (target := prefix / "include/node" / header.name).exists():
            header.rename(target)


_RECIPE: Final = CondaRecipe(
    "Node.js",
    ("nodejs",),
    rf"{SHARED_LIBRARY}|bin/node|lib/(node_modules/npm|ossl-modules)/.+|include/(node/|uv|openssl/|zlib|zconf).+",
    _finish_installation,
)


def is_acceptable_release(wanted: str, version: Version, lts_name: str) -> bool:
    """Return whether a release matches a range or an alias of nvm. Raises ValueError."""
    if wanted.lower().startswith("lts"):
        return bool(lts_name) and wanted[4:].lower() in {"", "*", lts_name.lower()}
    return wanted in {"node", "latest", "stable", "current", "system"} or satisfies_range(version, wanted)


def ensure_host_node(request: BuildRequest, wanted: str, local: NodeInstallation | None) -> NodeInstallation | None:
    """Return a Node.js for builds, or None if no release matches. Raises Unavailable, or ValueError for a bad range."""
    if local is not None and is_acceptable_release(wanted, local.version, local.lts_name):
        return local._replace(wanted=wanted)
    selection = _select_for_host(wanted, _MAJORS[::2], _MAJORS[1::2])
    if (runtime := selection.find(request)) is None:
        try:
            version = choose_release(request, partial(is_acceptable_release, wanted))
            return _check_runs(download_node(request, version))._replace(wanted=wanted) if version else None
        except Unavailable as error:
            runtime = selection.install_as_fallback(request, str(error))
    return _check_runs(_describe_runtime(runtime, selection.platform))._replace(wanted=wanted)


def _select_for_host(wanted: str, *majors: range) -> CondaSelection:
    return CondaSelection(_RECIPE, [*convert_range(wanted, each) for each in majors], get_host_platform())


def ensure_pinned_node(
    request: BuildRequest, version: str, wanted: str, local: NodeInstallation | None
) -> NodeInstallation:
    """Return the Node.js of the last release. Raises Unavailable."""
    if local is not None and format_version(local.version) == version:
        return local
    major = parse_version(version)[0]
    lts_name = _LTS_NAMES.get(major, "")
    with suppress(ValueError):  # The caller reports an invalid range.
        for majors in ((range(major, major + 1),), (_MAJORS[::2], _MAJORS[1::2])):
            if (found := _select_for_host(wanted, *majors).find(request)) and found.version == version:
                return _describe_runtime(found, get_host_platform())._replace(lts_name=lts_name)
    if node := ensure_host_node(request, version, None):
        return node._replace(lts_name=lts_name)
    raise Unavailable("no such release exists")


def update_host_node(request: BuildRequest, node: NodeInstallation) -> NodeInstallation:
    """For an update, return the newest release of the same major version. Raises FailedPrecondition."""
    if not request.updates_runtimes:
        return node
    major, name = node.version[0], f"Node.js {format_version(node.version)}"
    selection = _select_for_host(node.wanted, range(major, major + 1))

    def is_acceptable(version: Version, lts_name: str) -> bool:
        return version[0] == major and is_acceptable_release(node.wanted, version, lts_name)

    if node.wanted.lstrip("=v") == format_version(node.version):
        request.report(f"warning: the application pins {name}; to update it, specify {major}")
    try:
        newest = choose_release(request, is_acceptable, is_update=True) or node.version
        updated = _check_runs(download_node(request, newest)) if newest > node.version else node
    except Unavailable as error:
        request.report(f"checking {downloads.CHANNEL} for a newer Node.js, because the usual download failed: {error}")
        try:
            selection.update(request, str(major))
            found = _describe_runtime(selection.install(request), selection.platform)
            is_newer = found.version > node.version or (node.is_from_conda and found.version == node.version)
            updated = _check_runs(found) if is_newer else node
        except Unavailable as second:
            raise build_update_error(name, second) from None
    return updated._replace(wanted=node.wanted)


def ensure_portable_node(request: BuildRequest, node: NodeInstallation, architecture: str) -> NodeInstallation:
    """Return the build's Node.js for nodes, or else an acceptable one with the same ABI. Raises Unavailable."""
    if node.portable_architecture == architecture:
        return node
    major = node.version[0]
    versions = [f"=={format_version(node.version)}", *convert_range(node.wanted, range(major, major + 1))]
    selection = CondaSelection(_RECIPE, versions, architecture)
    selection.update(request, str(major))
    if (runtime := selection.find(request)) is None:
        try:
            return download_node(request, node.version, architecture)
        except Unavailable as error:
            runtime = selection.install_as_fallback(request, str(error))
    return _describe_runtime(runtime, architecture)


def convert_range(wanted: str, majors: range) -> list[str]:
    """Return the acceptable releases of some major versions as one range in conda's syntax, or nothing if none are."""
    # Acceptance can change only at a major version, at a version that the range names, or just after that version.
    limits: set[Version] = {(major, 0, 0) for major in _MAJORS}
    for text in re.findall(r"\d+(?:\.\d+)*", wanted):
        major, minor, patch, *_ = (*parse_version(text), 0, 0)
        limits |= {(major, minor, patch), (major, minor, patch + 1), (major, minor + 1, 0)}
    intervals = [
        f">={format_version(start)},<{format_version(end)}"
        for start, end in pairwise(sorted(limits))
        if start[0] in majors and is_acceptable_release(wanted, start, _LTS_NAMES.get(start[0], ""))
    ]
    return ["|".join(intervals)] if intervals else []


def _describe_runtime(runtime: CondaRuntime, platform: str) -> NodeInstallation:
    version = parse_version(runtime.version)
    return NodeInstallation(runtime.prefix, runtime.prefix / "bin/node", version, platform, is_from_conda=True)


def _check_runs(node: NodeInstallation) -> NodeInstallation:
    """Return an installation if it runs on this host, which may lack a library. Raises Unavailable."""
    try:
        subprocess.run((node.executable, "--version"), capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        reason = " ".join(str(getattr(error, "stderr", "") or error).split())
        raise Unavailable(f"Node.js {format_version(node.version)} doesn't run on this computer: {reason}") from None
    return node
