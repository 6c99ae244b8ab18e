"""Adds Python to the image of an application that has Python dependencies."""

from __future__ import annotations

from swarmbus.kit.model.status.health_summary import format_count
from swarmbus.operations.images.python_runtime import build_python_runtimes
from swarmbus.operations.images.requirements import find_lock, find_unpinned_packages, has_requirements
from swarmbus.operations.images.toolchain import BuildRequest, Toolchain


def prepare_python(request: BuildRequest) -> Toolchain | None:
    """Return the Python toolchain of an application, or None if it has no Python dependencies."""
    directory = request.directory
    if not has_requirements(directory):
        return None
    trees = build_python_runtimes(directory, request.cache / "python", request.clock, request.choose_architectures())
    first = next(iter(trees.values()))
    packages = next(first.glob("lib/python3*/site-packages"))
    lock = find_lock(directory)
    summary = format_count(len(list(packages.glob("*.dist-info"))), "package") + (f" from {lock.name}" if lock else "")
    summary += f", Python {packages.parent.name.removeprefix('python')}"
    loose = ", ".join(find_unpinned_packages(directory)[:5])
    return Toolchain(
        summary=summary + (f" for {' and '.join(trees)}" if len(trees) > 1 else ""),
        warnings=(f"requirements.txt does not pin {loose}: the next deployment may get different versions",)
        if loose
        else (),
        runtimes={architecture: (tree,) for architecture, tree in trees.items()},
        build_path=(first / "bin",),
    )
