"""Adds the shared libraries that runtimes expect from the operating system, because a node is sure to have only glibc.

The libraries go in the runtime's ``lib`` directory, which its interpreters search first.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.binaries import select_binaries
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.runtime.host.executable_headers import read_elf_requirements
from swarmbus.kit.runtime.package_prefix import PREFIX_DIRECTORY
from swarmbus.operations.packages.build_cache import compute_cache_key, get_or_build_directory, walk_files
from swarmbus.operations.packages.conda_archives import SHARED_LIBRARY
from swarmbus.operations.packages.conda_runtimes import CondaRecipe, CondaSelection
from swarmbus.operations.packages.downloads import CONDA_HINT

SUPPLIED_LIBRARIES: Final = frozenset(
    {"libstdc++.so.6", "libgcc_s.so.1", "libatomic.so.1", "libgomp.so.1", "libz.so.1"}
)
"""The libraries that official builds of Node.js and binary wheels use without including them."""
_COMMON_LIBRARIES: Final = frozenset({"libstdc++.so.6", "libgcc_s.so.1", "libz.so.1"})
"""The libraries that a node's own Python and pyzmq normally load, so that a failure to upload them needs no warning."""
_RECIPE: Final = CondaRecipe("the GCC runtime libraries", ("libgcc", "libstdcxx", "libgomp", "libzlib"), SHARED_LIBRARY)


def add_runtime_libraries(request: BuildRequest, toolchains: Sequence[Toolchain]) -> list[Toolchain]:
    """Return the toolchains with the libraries that their runtimes lack, or with a warning if those are unavailable."""
    owner = next((each for each in toolchains if each.runtimes), None)
    if owner is None:
        return list(toolchains)
    runtimes, warnings = dict(owner.runtimes), owner.warnings
    for architecture, own in owner.runtimes.items():
        if missing := _list_missing([*each.runtimes.get(architecture, ()) for each in toolchains]):
            try:
                runtimes[architecture] = (*own, copy_libraries(request, missing, architecture))
            except Unavailable as error:
                if names := ", ".join(each for each in missing if each not in _COMMON_LIBRARIES):
                    warnings += (
                        f"the nodes must have {names}, which can't be uploaded: {error}\n  hint: {CONDA_HINT}",
                    )
    return [replace(each, runtimes=runtimes, warnings=warnings) if each is owner else each for each in toolchains]


def copy_libraries(request: BuildRequest, names: Sequence[str], architecture: str) -> Path:
    """Return a directory to upload that has these libraries. Raises Unavailable."""
    source = CondaSelection(_RECIPE, ["*"], architecture).install(request).prefix

    def copy(tree: Path) -> None:
        (tree / "lib").mkdir()
        for name in names:
            shutil.copyfile(source / "lib" / name, tree / "lib" / name)

    return get_or_build_directory(request.cache / "libraries", compute_cache_key(source, names), request.clock, copy)


def _list_missing(trees: Sequence[Path]) -> list[str]:
    missing: set[str] = set()
    for tree in (each for each in trees if not (each / PREFIX_DIRECTORY).is_dir()):  # Listed packages are complete.
        binaries = select_binaries(tree, walk_files(tree)).values()
        needed = {*read_elf_requirements(each)[1] for each in binaries}
        if "libstdc++.so.6" in needed:
            needed.add("libgcc_s.so.1")
        missing |= (needed & SUPPLIED_LIBRARIES) - {each.name for each in binaries}
    return sorted(name for name in missing if not any((tree / "lib" / name).exists() for tree in trees))
