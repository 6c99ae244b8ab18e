"""Builds and describes an application's image, on the deploying host or in a build task."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from swarmbus.features.applications.builders import packaging
from swarmbus.features.applications.builders.app_image import PackedApplication
from swarmbus.features.applications.builders.architectures import describe_executables
from swarmbus.features.applications.builders.node.unbuilt_packages import warn_about_unbuilt_packages
from swarmbus.features.applications.builders.output_scan import scan_output
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.cluster_builds.jobs import BuildResult
from swarmbus.operations.packages.build_cache import get_or_build_directory


def build_app_image(
    request: BuildRequest, executables: Iterable[str], extra: Sequence[Toolchain] = (), *, may_defer: bool = False
) -> tuple[PackedApplication, BuildResult]:
    """Build an image. The ``extra`` toolchains only affect the build commands.

    With ``may_defer``, the archive is incomplete until ``pack_deferred`` is called.
    """

    def cache_chunks(key: str, fill: Callable[[Path], None]) -> Path:
        return get_or_build_directory(request.cache / "chunks", key, request.clock, fill, is_rebuilt=request.no_cache)

    toolchains = packaging.prepare_toolchains(request)
    built, files = packaging.build_app_files(request, [*toolchains, *extra])
    written = scan_output(request, built, files) if built != request.directory else []
    packaging.check_app_binaries(request, built, files, toolchains)
    image = packaging.pack_app_files(built, files, toolchains, cache_chunks if may_defer else None)
    return image, BuildResult(
        image_id=image.image_id,
        platforms=image.platforms,
        summaries=tuple(each.summary for each in toolchains),
        warnings=tuple(*each.warnings for each in toolchains),
        advice=(*(x for each in toolchains for x in each.advice), *warn_about_unbuilt_packages(request, toolchains)),
        runtimes=", ".join(each.version for each in toolchains if each.version),
        pins={**each.pins for each in toolchains},
        executables=describe_executables(built, set(executables).intersection(files)),
        written_variables=tuple(written),
        has_front_end=bool(request.command) or any(each.compiles_front_end for each in toolchains),
    )
