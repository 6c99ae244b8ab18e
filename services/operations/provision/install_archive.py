"""Builds the installation archive for a new node, which contains the local swarmbus and its dependencies.

The dependencies are the locally installed packages. For another architecture or Python version, or an older glibc, uv
downloads the same versions.
"""

from __future__ import annotations

import io
import re
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import msgspec

import swarmbus
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.operations.packages.build_tools import ensure_uv
from swarmbus.operations.packages.runtime_request import RuntimeRequest
from swarmbus.operations.packages.uv import GLIBC_MIN, PLATFORMS, run_uv
from swarmbus.operations.provision.remote_install import UNIT, describe_platform, parse_package_name

SOURCE: Final = Path(swarmbus.__file__).parent.resolve()
COMPRESSION: Final = 1
"""The gzip compression level.

It is low because, on a local network, stronger compression costs more time than it saves.
"""
_UV_ARTIFACTS: Final = (".", "bin/")
"""The path prefixes of files that uv writes in addition to the packages: its lock file and scripts that aren't needed."""
_LEGACY_GLIBC_TAGS: Final = {"manylinux1": (2, 5), "manylinux2010": (2, 12), "manylinux2014": (2, 17)}


class TargetPlatform(NamedTuple):
    """The platform that packages are compiled for."""

    python: tuple[int, int]
    machine: str
    libc: str
    libc_version: tuple[int, ...] = ()
    """Empty if it is unknown."""

    def __str__(self) -> str:
        return f"Python {self.python[0]}.{self.python[1]} on {self.describe_host()}"

    def describe_host(self) -> str:
        libc = f"{self.libc or 'another C library'} {'.'.join(map(str, self.libc_version))}".rstrip()
        return f"{self.machine} with {libc}"


def detect_local_platform() -> TargetPlatform:
    return msgspec.convert(describe_platform(sys.version_info[:2]), TargetPlatform)


def can_use_local_packages(system: TargetPlatform) -> bool:
    """Return whether the locally installed packages also work on ``system``."""
    local = detect_local_platform()
    if (system.python, system.machine, system.libc) != (local.python, local.machine, local.libc):
        return False
    is_older = system.libc == "glibc" and () < system.libc_version < local.libc_version
    return not is_older or all(
        parse_required_glibc(package.read_text("WHEEL") or "", local.libc_version) <= system.libc_version
        for package in _walk_dependencies("swarmbus")
        if _has_native_code(package)
    )


def parse_required_glibc(wheel_metadata: str, local_version: tuple[int, ...]) -> tuple[int, ...]:
    """Return the oldest glibc that a compiled package works with. Without a manylinux tag, it was built locally."""
    versions: list[tuple[int, ...]] = [
        (int(major), int(minor)) for major, minor in re.findall(r"manylinux_(\d+)_(\d+)_", wheel_metadata)
    ]
    versions += [version for tag, version in _LEGACY_GLIBC_TAGS.items() if f"{tag}_" in wheel_metadata]
    return min(versions, default=local_version)


def find_unsupported_reason(system: TargetPlatform) -> str:
    """Return the reason that this host can't build an archive for ``system``, with a remedy, or an empty string if it
    can.
    """
    return "" if can_use_local_packages(system) else find_platform_blocker(system)


def find_platform_blocker(system: TargetPlatform) -> str:
    """Return the reason that uv has no downloads for a host's architecture and C library, or an empty string."""
    if system.machine not in PLATFORMS or system.libc != "glibc":
        return f"the host is {system.describe_host()}, for which no packages are available"
    if () < system.libc_version < GLIBC_MIN:
        minimum = ".".join(map(str, GLIBC_MIN))
        return (
            f"the host is {system.describe_host()}, but swarmbus requires glibc {minimum} or newer: use a newer "
            "distribution"
        )
    return ""


def reset_ownership(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Make an archive member root's, and writable only by its owner.

    Root extracts files with their recorded owner, so a user of the host could otherwise change the node's code.
    """
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    member.mode = 0o755 if member.isdir() or member.mode & 0o100 else 0o644
    return member


@lru_cache(maxsize=2)
def build_archive(held: frozenset[str] = frozenset(), system: TargetPlatform | None = None) -> bytes:
    """Return an archive with the remote ``site-packages`` contents and the systemd unit. Raises FailedPrecondition.

    The archive contains the local swarmbus, however it was installed. Nothing is downloaded unless the target is a
    different ``system``. ``held`` lists the entries of ``third_party_entries`` that the remote host already has.
    """
    buffer = io.BytesIO()
    is_same_system = system is None or can_use_local_packages(system)
    own = ((f"swarmbus/{file.relative_to(SOURCE)}", file) for file in SOURCE.rglob("*") if file.is_file())
    # Use the GNU tar format, because the default format adds a second header to every file to store sub-second
    # modification times.
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=COMPRESSION, format=tarfile.GNU_FORMAT) as archive:
        with _collect_dependency_files(system or detect_local_platform()) as files:
            for name, path in chain(own, files):
                if "__pycache__" in name.split("/") or name.partition("/")[0] in held:
                    continue
                archive.add(path, name, filter=reset_ownership)
                # Include cached bytecode, which saves the host seconds of compiling. Stale bytecode is harmless,
                # because Python ignores it.
                cache = Path("__pycache__", f"{path.stem}.{sys.implementation.cache_tag}.pyc")
                if is_same_system and path.suffix == ".py" and (path.parent / cache).is_file():
                    archive.add(path.parent / cache, str(Path(name).parent / cache), filter=reset_ownership)
        archive.add(_find_systemd_unit_file(), UNIT, filter=reset_ownership)
        _add_pip_record_file(archive)
    return buffer.getvalue()


@contextmanager
def _collect_dependency_files(system: TargetPlatform) -> Iterator[Iterator[tuple[str, Path]]]:
    """Provide the files of all packages that swarmbus needs on a system, with paths relative to ``site-packages``."""
    packages = tuple(_walk_dependencies("swarmbus"))
    if can_use_local_packages(system):
        yield (*_list_package_files(package) for package in packages)
        return
    ensure_uv(RuntimeRequest(cache=get_cache_directory(), clock=SystemClock(), report=lambda _: None))
    own = packages[0]
    wanted = [each for each in own.requires or () if "extra ==" not in each]
    known = [f"{each.name}=={each.version}" for each in packages[1:]]
    # Require wheels for compiled packages, because a build from source would target the local host instead of the
    # remote one.
    compiled = [arg for each in packages if _has_native_code(each) for arg in ("--only-binary", each.name)]
    with TemporaryDirectory() as scratch:
        folder, requirements, constraints = (Path(scratch, name) for name in ("packages", "wanted", "known"))
        requirements.write_text("\n".join(wanted))
        constraints.write_text("\n".join(known))
        run_uv(
            "pip", "install", "--quiet", "--no-config", *compiled, "--target", str(folder),
            "--python-version", ".".join(map(str, system.python)), "--python-platform", PLATFORMS[system.machine],
            "--requirement", str(requirements), "--constraint", str(constraints),
        )  # fmt: skip  # related arguments share a line
        names = {str(each.relative_to(folder)): each for each in folder.rglob("*") if each.is_file()}
        yield chain(
            _list_package_files(own),
            ((name, path) for name, path in names.items() if not name.startswith(_UV_ARTIFACTS)),
        )


def third_party_entries() -> dict[str, Path]:
    """Return the top-level directories and files of third-party dependencies, by their names in ``site-packages``."""
    packages = [package for package in _walk_dependencies("swarmbus") if package.name != "swarmbus"]
    tops = ((package, name.partition("/")[0]) for package in packages for name, _ in _list_package_files(package))
    return {top: Path(str(package.locate_file(top))) for package, top in tops}


def list_package_names() -> frozenset[str]:
    """Return the normalized names of the packages in an archive."""
    return frozenset(parse_package_name(each.name.replace("-", "_")) for each in _walk_dependencies("swarmbus"))


def _add_pip_record_file(archive: tarfile.TarFile) -> None:
    """Add a pip RECORD file for swarmbus, so that the installation can be replaced, and copied to further hosts."""
    names = archive.getnames()
    dist_info = next(name.partition("/")[0] for name in names if re.match(r"swarmbus-[^/]*\.dist-info/", name))
    ours = [name for name in names if name.startswith(("swarmbus/", f"{dist_info}/"))]
    programs = [f"../../../bin/{name}" for name in ("supervisor", "swarmctl", "git-remote-swarmbus")]
    text = "".join(f"{name},,\n" for name in (*ours, *programs, f"{dist_info}/RECORD")).encode()
    member = tarfile.TarInfo(f"{dist_info}/RECORD")
    member.size = len(text)
    archive.addfile(member, io.BytesIO(text))


def _find_systemd_unit_file() -> Path:
    """Return the path of the systemd unit in a virtual environment, the .deb package, or a checkout."""
    units = Path("lib/systemd/system", UNIT)
    paths = (Path(sys.prefix, units), Path("/", units), SOURCE.parent / "packaging" / UNIT)
    found = next((path for path in paths if path.is_file()), None)
    if found is None:
        raise FailedPrecondition(f"this swarmbus installation is missing {UNIT}: reinstall swarmbus")
    return found


def _walk_dependencies(name: str) -> Iterator[Distribution]:
    """Yield a package and each of its transitive dependencies once, excluding optional extras."""
    waiting, seen = [name], {name}
    while waiting:
        try:
            package = distribution(waiting.pop())
        except PackageNotFoundError:  # Skip a dependency that isn't installed: it is required only on other platforms.
            continue
        yield package
        for requirement in package.requires or ():
            wanted, _, condition = requirement.partition(";")
            other = re.split(r"[^\w.-]", wanted.strip(), maxsplit=1)[0].lower().replace("_", "-")
            if other not in seen and "extra ==" not in condition:
                seen.add(other)
                waiting.append(other)


def _has_native_code(package: Distribution) -> bool:
    return "Root-Is-Purelib: false" in (package.read_text("WHEEL") or "")


def _list_package_files(package: Distribution) -> Iterator[tuple[str, Path]]:
    """Yield a package's files with paths relative to ``site-packages``. For swarmbus itself, yield only METADATA."""
    if package.files is None:
        raise FailedPrecondition(f"cannot determine which files belong to {package.name}: install swarmbus with pip")
    is_ours = package.name == "swarmbus"
    for file in package.files:
        is_metadata = file.parts[0].endswith(".dist-info") and file.name == "METADATA"
        path = Path(str(file.locate()))
        if file.parts[0] != ".." and (is_metadata or not is_ours) and path.is_file():
            yield str(file), path
