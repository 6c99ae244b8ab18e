"""Returns the toolchain for the conda-forge packages that an application lists."""

from __future__ import annotations

import platform
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.applications.builders.toolchain import RUNTIME_CHANGES, BuildCommand, BuildRequest, Toolchain
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, PREFIX_DIRECTORY, relocate_directory
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory
from swarmbus.operations.packages.conda_environments import install_environment, open_working_copy, read_activation
from swarmbus.operations.packages.conda_runtimes import check_channel, run_until_canceled
from swarmbus.operations.packages.downloads import CHANNEL, get_channel_url
from swarmbus.operations.packages.locks import LockedPackage
from swarmbus.operations.packages.python_target import GLIBC_BASELINE
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.operations.packages.solver import Resolution, resolve_packages

_NAME: Final = r"[a-z0-9_][a-z0-9_.+-]*"
_VERSION: Final = r"[\d*][\w.*+!]*"
_OPERATOR: Final = r"(?:[<>=]=?|[!~]=)"
_SPEC: Final = re.compile(
    rf"(?a)(?![\d.]+$)({_NAME})(?:{_OPERATOR}{_VERSION}(?:,{_OPERATOR}{_VERSION})*(?:=[\w.*]+)?)?"
)
_PIN: Final = re.compile(rf"(?a)({_NAME})=([\w.+!]+)=([\w.+]+)")
_COMPILERS: Final = frozenset({"c-compiler", "cxx-compiler", "fortran-compiler", "compilers"})
"""The packages that only the build gets, because they would add more than 500 MB to an image."""
_COMPILER_LIBRARIES: Final = ("libgcc", "libstdcxx", "libgfortran5")
_PROCESS_HINT: Final = "if this is a Procfile's line for a process, give it another name"


def list_package_names(specs: tuple[str, ...]) -> list[str]:
    """Return the names in specs such as ``ruby=3.3``. Raises InvalidArgument."""
    names = []
    for spec in specs:
        if (found := _SPEC.fullmatch(spec)) is None or spec.endswith((".conda", ".tar.bz2")):
            is_channel = re.search(r"::|/|^-c$|channel", spec)
            reason = f"can come only from {CHANNEL}" if is_channel else "must have the form NAME or NAME=VERSION"
            hint = f"use lowercase names without a channel or commas, as in `ruby=3.3 gdal`; {_PROCESS_HINT}"
            raise InvalidArgument.at("packages", reason, spec, hint)
        names.append(found[1])
    return names


def prepare_conda(request: BuildRequest) -> Toolchain | None:
    """Return the toolchain of an application that lists packages. Raises a SwarmError."""
    if not (names := list_package_names(request.packages)):
        return None
    target, host = request.choose_architectures(), normalize_architecture(platform.machine())
    libc, version = platform.libc_ver()
    if platform.system() != "Linux" or libc != "glibc" or host not in target.nodes:
        raise UnsuitableHost(f"the conda packages run only on Linux with glibc on {' or '.join(target.nodes)}")
    glibc = {each: target.glibc.get(each) or GLIBC_BASELINE for each in target.nodes}
    solved = {host: _resolve(request, host, glibc[host])}
    if (needed := solved[host].glibc) > tuple(map(int, version.split(".")[:2])):
        raise UnsuitableHost(f"the conda packages need glibc 2.{needed[1]}, but this host has {version}")
    tools = install_environment(request, solved[host].list_oldest_first())
    scripts = tuple(_list_link_scripts(tools, solved[host]))
    if not request.command and not scripts:  # The output of a command may work only on this architecture.
        solved |= {each: _resolve(request, each, glibc[each]) for each in target.nodes if each != host}
    trees = {each: install_environment(request, _omit_compilers(solved[each], names)) for each in sorted(solved)}
    versions = {each.name: f"{each.name} {each.version}" for each in solved[host].packages}
    listed = [name for name in dict.fromkeys(names) if name in versions]
    return Toolchain(
        summary=f"{', '.join(versions[name] for name in listed)} from {CHANNEL}",
        version=", ".join(versions[name] for name in listed if name not in _COMPILERS),
        warnings=tuple(
            f"the build uses conda packages for {host}, so the application doesn't run on the {each} nodes"
            for each in target.nodes
            if each not in solved
        ),
        runtimes={architecture: (tree,) for architecture, tree in trees.items()},
        task_env={"LANG": "C.UTF-8"} | read_activation(request, trees[host] / PREFIX_DIRECTORY),
        install_commands=scripts,
        activate=partial(_activate, request, tools),
        cache_key=tools.name,
        pins={_format_pin_key(request, name): _format_pins(each) for name, each in solved.items()},
    )


@contextmanager
def _activate(request: BuildRequest, tools: Path, directory: Path) -> Iterator[Toolchain]:
    with open_working_copy(tools, directory / RUNTIME_CHANGES) as prefix:
        env = {name: each.replace(PLACEHOLDER, str(prefix)) for name, each in read_activation(request, prefix).items()}
        yield Toolchain(summary="", build_path=tuple(map(Path, env.pop("PATH").split(":"))), host_env=env)
    relocate_directory(directory, str(prefix), PLACEHOLDER)


def _list_link_scripts(tree: Path, resolution: Resolution) -> Iterator[BuildCommand]:
    """Yield the scripts that finish an installation, for example by indexing a library's plugins."""
    for each in resolution.packages:
        if (tree / PREFIX_DIRECTORY / (script := f"bin/.{each.name}-post-link.sh")).exists():
            env = shlex.join((f"PKG_NAME={each.name}", f"PKG_VERSION={each.version}"))
            line = f'env {env} PREFIX="$CONDA_PREFIX" bash "$CONDA_PREFIX"/{shlex.quote(script)}'
            yield BuildCommand(line, label=f"set up {each.name}")


def _omit_compilers(resolution: Resolution, names: list[str]) -> list[LockedPackage]:
    used = {*names, *_COMPILER_LIBRARIES} - _COMPILERS
    while added := {*resolution.dependencies.get(name, ()) for name in used} - used:
        used |= added
    return [each for each in resolution.list_oldest_first() if each.name in used]


def _format_pin_key(request: BuildRequest, architecture: str) -> str:
    return f"conda packages for {architecture}#{compute_cache_key(sorted(request.packages))[:16]}"


def _format_pins(resolution: Resolution) -> str:
    stems = (each.file_name.removesuffix(".conda").removesuffix(".tar.bz2") for each in resolution.packages)
    return " ".join("=".join(each.rsplit("-", 2)) for each in stems)


def _resolve(request: BuildRequest, architecture: str, glibc: int) -> Resolution:
    """Select the pinned packages, or else the newest ones. A pin is only a constraint, so it can't add a package."""

    def solve(pins: str) -> Resolution:
        check_channel()
        limits = [found.expand(r"\1 ==\2 \3") for found in map(_PIN.fullmatch, pins.split()) if found]
        return run_until_canceled(request, resolve_packages(request.packages, architecture, (2, glibc), limits))

    def get_or_solve(pins: str, known: Resolution | None = None) -> Resolution:
        def fill(entry: Path) -> None:
            (entry / "lock.json").write_bytes(msgspec.json.encode(known or solve(pins)))

        key = compute_cache_key(get_channel_url(), sorted(request.packages), architecture, glibc, pins)
        entry = get_or_build_directory(request.cache / "conda-locks", key, request.clock, fill)
        return msgspec.json.decode((entry / "lock.json").read_bytes(), type=Resolution)

    if not request.updates_runtimes and (pinned := request.pins.get(_format_pin_key(request, architecture))):
        with suppress(NotFound):
            return get_or_solve(pinned)
        request.report("warning: the running release's conda packages are unavailable for the nodes; using the newest")
    try:
        newest = solve("")
    except NotFound as error:
        raise FailedPrecondition(
            str(error), hint=f"check the names and versions at https://conda-forge.org/packages; {_PROCESS_HINT}"
        ) from None
    return get_or_solve(_format_pins(newest), newest)
