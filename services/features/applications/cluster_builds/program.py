"""The program in a build task: receives a job and its source, runs the builders, and offers the image for export."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.python.settings_probe import open_settings_probe
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.cluster_builds.dockerfile import buildah
from swarmbus.features.applications.cluster_builds.export import offer_image
from swarmbus.features.applications.cluster_builds.image_build import build_app_image
from swarmbus.features.applications.cluster_builds.jobs import (
    BUILD,
    VERSION,
    BuildEvent,
    BuildFailure,
    BuildInput,
    DockerfileJob,
    LogLine,
    ProbeOutput,
    SourceJob,
)
from swarmbus.features.applications.cluster_builds.source_archive import extract_source
from swarmbus.features.applications.cluster_builds.task_cache import limit_task_cache
from swarmbus.features.applications.core.build_hints import hints_for_app, retrying_with
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, Unavailable, get_hints
from swarmbus.kit.model.releases.build_log import mask_secrets
from swarmbus.kit.model.workloads.build_tasks import CACHE_DIR
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import READ_BYTES
from swarmbus.operations.packages.build_cache import compute_cache_key, get_cache_directory
from swarmbus.operations.packages.runtime_request import RuntimeRequest
from swarmbus.operations.task_calls import ProgramChannel

_TEXT_LENGTH_MAX: Final = 64 << 10
_LIMIT_CHECK_S: Final = 0.75
"""The delay before a failure is reported. If a limit caused it, the agent stops the task first, and names the limit."""
_HEAP_SHARE: Final = 0.75
"""The part of the memory limit for the heap of Node.js, which otherwise derives its size from the node's memory."""


class _Channel(ProgramChannel[BuildInput, BuildEvent]):
    """The connection to the client, which masks secrets."""

    def __init__(self) -> None:
        super().__init__(BUILD)
        self.secrets: dict[str, str] = {}
        """The values of the build's secrets, by variable name."""

    def report(self, text: str, *, is_output: bool = False) -> None:
        for line in text.removesuffix("\n").split("\n"):
            self.send(LogLine(self.mask(line), is_output))

    def mask(self, text: str) -> str:
        return mask_secrets(text, self.secrets.values())[:_TEXT_LENGTH_MAX]

    def fail(self, error: SwarmError) -> None:
        time.sleep(_LIMIT_CHECK_S)  # noqa: TID251 - the task cannot observe the check
        mask = self.mask
        problems = tuple(
            replace(x, path=mask(x.path), reason=mask(x.reason), value=mask(x.value), hint=mask(x.hint))
            for x in error.details.problems
        )
        notes = tuple(map(mask, get_hints(error)))
        self.send(BuildFailure(error.code, mask(error.message), notes, problems, bool(error.details.retry_ms)))


def main(cache: str = CACHE_DIR) -> int:
    """Run one job, and wait until the client closes the input."""
    channel = _Channel()
    with ExitStack() as resources:
        try:
            job = _read_job(channel)
            for variable, name in (("HOME", "home"), ("XDG_CACHE_HOME", "xdg"), ("TMPDIR", "tmp")):
                os.environ[variable] = os.path.join(cache, name)
                os.makedirs(os.environ[variable], exist_ok=True)
            channel.secrets = _read_secrets(job.secrets)
            directory = Path("source").absolute()
            files = _receive_source(channel.input, job.source_bytes, directory)
            if isinstance(job, DockerfileJob):
                _run_dockerfile_job(job, directory, channel)
            else:
                _run_job(job, directory, files, channel, resources)
        except SwarmError as error:
            channel.fail(error)
        except OSError as error:
            channel.fail(FailedPrecondition(f"the build failed: {error}"))
        while channel.input.read(READ_BYTES):
            pass
    return 0


def _read_job(channel: _Channel) -> SourceJob | DockerfileJob:
    job: SourceJob | DockerfileJob | None = None
    with suppress(InvalidArgument):
        job = channel.receive(SourceJob | DockerfileJob)
    if job is None or job.version > VERSION:
        raise FailedPrecondition(
            "the node has an earlier version, which cannot run this build",
            hint="run `swarmctl node upgrade`, or deploy with --build local",
        )
    return job


def _read_secrets(names: Sequence[str]) -> dict[str, str]:
    found = {}
    for name in names:
        value = os.fsdecode(Path(os.environ["SWARMBUS_SECRETS_DIR"], name).read_bytes()).rstrip("\r\n")
        if "\0" in value:
            raise FailedPrecondition(f"build secret {name} must be text, because it becomes a variable")
        found[re.sub(r"\W", "_", name).upper()] = value
    return found


def _receive_source(stream: IO[bytes], size: int, directory: Path) -> list[str]:
    with TemporaryFile() as archive:
        while archive.tell() < size:
            if not archive.write(stream.read(min(READ_BYTES, size - archive.tell()))):
                raise Unavailable("the upload of the source was interrupted")
        archive.seek(0)
        return extract_source(archive, directory)


def _run_dockerfile_job(job: DockerfileJob, directory: Path, channel: _Channel) -> None:
    request = RuntimeRequest(cache=get_cache_directory(), clock=SystemClock(), report=channel.report)
    with limit_task_cache(request.cache, Path.home()):
        archive, result = buildah.build_image(job, directory, request, partial(channel.report, is_output=True))
    offer_image(result.image_id, archive)
    channel.send(result)


def _run_job(job: SourceJob, directory: Path, files: Sequence[str], channel: _Channel, resources: ExitStack) -> None:
    """Send the job's result. ``resources`` stays open until the client has finished."""
    os.environ.update(channel.secrets)  # The builders find registry credentials there.
    request = BuildRequest(
        directory=directory,
        files=[name for name in files if name not in job.build_only_files],
        build_only_files=job.build_only_files,
        command=job.command,
        packages=job.packages,
        env={name: value for name, value in job.env.items() if name not in channel.secrets},
        start_commands=job.start_commands,
        choose_architectures=lambda: TargetArchitectures(job.nodes, job.services, job.glibc),
        cache=get_cache_directory(),
        clock=SystemClock(),
        report=channel.report,
        log=partial(channel.report, is_output=True),
        updates_runtimes=job.updates_runtimes,
        no_cache=job.no_cache,
        pins=job.pins,
    )
    resources.enter_context(hints_for_app(job.app, job.deploy_command))
    resources.enter_context(retrying_with(lambda: job.retry_command))
    if job.probe:
        with open_settings_probe(request, job.probe) as probe:
            while (variables := channel.receive(dict[str, str])) is not None:
                output = probe(variables)
                channel.send(ProbeOutput(output and output[-BUILD.event_bytes_max // 2 :]))
        return
    # The heap size isn't in the cache key, because the limit differs for each build.
    heap = {"NODE_OPTIONS": f"--max-old-space-size={int(job.memory_bytes * _HEAP_SHARE) >> 20}"}
    key = compute_cache_key(sorted(channel.secrets.items()))  # A secret can select what the build downloads.
    task = Toolchain(summary="", host_env=heap | channel.secrets, secrets=tuple(channel.secrets), cache_key=key)
    with limit_task_cache(request.cache, Path.home()):
        image, result = build_app_image(request, job.executables, [task])
    archive = resources.enter_context(resources.enter_context(image).open_archive())
    archive.flush()
    offer_image(image.image_id, Path(f"/proc/{os.getpid()}/fd/{archive.fileno()}"))
    channel.send(replace(result, warnings=tuple(map(channel.mask, result.warnings))))


if __name__ == "__main__":
    raise SystemExit(main())
