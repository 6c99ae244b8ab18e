"""Creates source directories of applications, and requests to build them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from swarmbus.features.applications.builders.app_image import PackedApplication, pack_files
from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.source_files import list_application_files
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.packages.build_cache import walk_files


def write_files(directory: Path, files: Mapping[str, str]) -> Path:
    """Write files below a directory, and return it. A file that starts with a shebang becomes executable."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        (directory / name).chmod(0o755 if text.startswith("#!") else 0o644)
    return directory


def pack_application(
    directory: Path, include: Sequence[str] = (), pythons: Mapping[str, Path] | None = None
) -> PackedApplication:
    """Pack a directory as it is, with its Python runtimes, keyed by architecture.

    Raises InvalidArgument for files that can't be uploaded.
    """
    runtimes = {architecture: [python] for architecture, python in (pythons or {}).items()}
    return pack_files(directory, list_application_files(directory, include), runtimes, env=None, path=(), cache=None)


def create_build_request(
    scratch: Path, files: Mapping[str, str], *commands: str, architectures: Sequence[str] = ("x86_64",), **env: str
) -> BuildRequest:
    directory = write_files(scratch / "app", files)
    return BuildRequest(
        directory=directory,
        files=sorted(walk_files(directory)),
        env=env,
        start_commands=commands,
        cache=scratch / "cache",
        clock=SystemClock(),
        choose_architectures=lambda: TargetArchitectures(dict.fromkeys(architectures, ("n1",))),
        report=print,
    )
