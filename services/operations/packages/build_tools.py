"""Downloads the programs that a build needs but its host lacks, such as uv and Go, into the build cache."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmbus.kit.errors import Unavailable
from swarmbus.operations.packages.conda_archives import SHARED_LIBRARY
from swarmbus.operations.packages.conda_runtimes import CondaRecipe, CondaSelection, get_host_platform
from swarmbus.operations.packages.downloads import CHANNEL
from swarmbus.operations.packages.runtime_request import RuntimeRequest, UnsuitableHost
from swarmbus.operations.packages.uv import DOWNLOADED_UV, find_uv

_UV: Final = CondaRecipe("uv", ("uv",), f"bin/uv|{SHARED_LIBRARY}")


def ensure_uv(request: RuntimeRequest) -> None:
    """Download uv for ``run_uv`` unless it is installed. Raises UnsuitableHost."""
    if not find_uv():
        DOWNLOADED_UV.set(str(download_tool(request, _UV, ">=0.12") / "bin/uv"))


def download_tool(request: RuntimeRequest, recipe: CondaRecipe, versions: str) -> Path:
    """Return the directory of a program for this host. ``versions`` is a conda range. Raises UnsuitableHost."""
    try:
        return CondaSelection(recipe, (versions,), get_host_platform()).install(request).prefix
    except Unavailable as cause:
        reason = f"{recipe.title} is not installed, and cannot be downloaded"
        raise UnsuitableHost(
            f"{reason}: {cause}",
            reason=reason,
            is_temporary=True,
            hint=f"on this computer, allow connections to {CHANNEL}, or install {recipe.title} in /usr/local/bin",
        ) from None
