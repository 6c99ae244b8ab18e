"""Runs buildah in a build task, as root of the task's user namespace.

buildah isn't a security boundary here. It sees only the task's files and network, so a Dockerfile that subverts it
gains only its own stack's cache. With chroot isolation, each ``RUN`` stays in the task's cgroups and PID namespace.
"""

from __future__ import annotations

import json
import os
import re
import resource
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.features.applications.builders.library_paths import replace_library_path
from swarmbus.features.applications.cluster_builds.jobs import BuildResult, DockerfileJob
from swarmbus.kit.errors import FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.workloads.build_tasks import SCRATCH_DIR
from swarmbus.operations.packages.build_tools import download_tool
from swarmbus.operations.packages.conda_archives import SHARED_LIBRARY, remove_unused_libraries
from swarmbus.operations.packages.conda_runtimes import CondaRecipe
from swarmbus.operations.packages.runtime_request import RuntimeRequest

LOGIN_SECRET: Final = "docker-config"
"""The build secret that has registry logins, in the format of Docker's ``config.json``."""
_SCRATCH: Final = Path(SCRATCH_DIR, "buildah")
_MINOR_MIN: Final = 41
"""Earlier versions reject ``COPY --link``."""
_ACCEPT: Final = {"": [{"type": "insecureAcceptAnything"}]}
_POLICY: Final = {"default": [{"type": "reject"}], "transports": {"docker": _ACCEPT, "containers-storage": _ACCEPT}}
"""Accepts unsigned images from registries, as Docker does, and none from paths such as ``oci:/tmp/image``."""
_NETWORK_ERROR: Final = re.compile(r"pinging container registry|toomanyrequests|HTTP status: 5|reading blob")
_LOGIN_ERROR: Final = re.compile(r"unauthorized|authentication required|resource is denied|toomanyrequests")
_ERROR_LENGTH_MAX: Final = 1000
_LINE_BYTES_MAX: Final = 1 << 20


def build_image(
    job: DockerfileJob, context: Path, request: RuntimeRequest, log: Callable[[str], None]
) -> tuple[Path, BuildResult]:
    """Build an image, and return its ``docker save`` archive. Raises a SwarmError."""
    scratch, store = _SCRATCH, request.cache / "buildah"
    _clean_store(store, discards_all=job.no_cache)
    os.environ.update(_write_settings(job, scratch), TMPDIR=str(store / "tmp"))
    program = _find_buildah(request)
    (scratch / "lib").symlink_to(Path(program).parent.with_name("lib"))
    buildah = _open_storage(program, store, scratch)
    policy, archive = f"--signature-policy={scratch}/policy.json", scratch / "image.tar"
    _run((*buildah, "build", policy, *_list_build_flags(job, scratch), str(context)), log)
    image = (scratch / "id").read_text().strip().removeprefix("sha256:")
    _run((*buildah, "push", "--quiet", policy, image, f"docker-archive:{archive}"), log)
    lines: list[str] = []
    _run((*buildah, "inspect", "--type=image", "--format={{.Docker.Architecture}}", image), lines.append)
    return archive, BuildResult(image_id=f"sha256:{image}", platforms=(Platform(os="linux", architecture=lines[-1]),))


def _find_buildah(request: RuntimeRequest) -> str:
    """Return the node's buildah if it is recent, or else download one."""
    installed = shutil.which("buildah") or "buildah"
    with suppress(OSError, subprocess.CalledProcessError):
        found = re.search(rb"version (\d+)\.(\d+)", subprocess.check_output((installed, "--version")))
        if found and (int(found[1]), int(found[2])) >= (1, _MINOR_MIN):
            return installed
    return str(download_buildah(request) / "bin/buildah")


def download_buildah(request: RuntimeRequest) -> Path:
    def finish(prefix: Path) -> None:
        # For each RUN, buildah executes a copy of itself from memory, without LD_LIBRARY_PATH or a usable $ORIGIN.
        replace_library_path(prefix / "bin/buildah", f"$ORIGIN/../lib:{_SCRATCH}/lib")
        remove_unused_libraries(prefix)

    recipe = CondaRecipe("buildah", ("buildah", "libsqlite"), f"bin/buildah|{SHARED_LIBRARY}", finish)
    return download_tool(request, recipe, f">=1.{_MINOR_MIN}")


def _clean_store(store: Path, *, discards_all: bool) -> None:
    """Remove what a killed build left. Old layers stay until the agent discards the cache for its size."""
    leftovers = (each for each in store.glob("tmp/*") if not each.name.startswith("buildah-cache"))
    unused = [store] if discards_all else list(leftovers)
    subprocess.run(("rm", "-rf", "--", *unused), check=False)
    (store / "tmp").mkdir(parents=True, exist_ok=True)


def _write_settings(job: DockerfileJob, scratch: Path) -> dict[str, str]:
    """Write buildah's input files, and return the variables that select them."""
    files = {
        "Dockerfile": job.dockerfile,  # With a name that ends in .in, buildah would run the C preprocessor.
        "empty": "",
        "policy.json": json.dumps(_POLICY),
        "registries.conf": 'unqualified-search-registries = ["docker.io"]\n',
        "containers.conf": f'[engine]\nhelper_binaries_dir = ["{scratch}"]\n'
        f'[network]\nnetwork_backend = "netavark"\nnetwork_config_dir = "{scratch}/networks"\n',
        "storage.conf": f'[storage]\ndriver = "vfs"\nrunroot = "{scratch}/run"\ngraphroot = "{scratch}/unused"\n',
    }
    scratch.mkdir()
    for name, text in files.items():
        (scratch / name).write_text(text, encoding="utf-8")
    (scratch / "netavark").symlink_to("/bin/false")  # buildah requires this program even if it creates no network.
    return {
        "CONTAINERS_CONF": f"{scratch}/containers.conf",
        "CONTAINERS_REGISTRIES_CONF": f"{scratch}/registries.conf",
        "CONTAINERS_STORAGE_CONF": f"{scratch}/storage.conf",
        "HOME": str(scratch),
        "XDG_RUNTIME_DIR": str(scratch),
    }


def _open_storage(program: str, store: Path, scratch: Path) -> tuple[str, ...]:
    """Remove old containers, and return the start of each command. Before Linux 5.11, only the slow vfs works."""
    command: tuple[str, ...] = ()
    for driver in ("overlay", "overlay", "vfs"):
        command = (program, f"--root={store / driver}", f"--runroot={scratch / driver}", f"--storage-driver={driver}")
        if subprocess.run((*command, "rm", "--all"), capture_output=True, check=False).returncode == 0:
            break
        shutil.rmtree(store / driver, ignore_errors=True)  # It may be corrupt, so the next attempt starts empty.
    return command


def _list_build_flags(job: DockerfileJob, scratch: Path) -> Iterator[str]:
    # The "host" network is the task's own. Only Docker's format has HEALTHCHECK and SHELL.
    yield from ("--isolation=chroot", "--network=host", "--format=docker", "--layers", "--identity-label=false")
    # The client has applied .dockerignore.
    yield from (f"--file={scratch}/Dockerfile", f"--ignorefile={scratch}/empty", f"--iidfile={scratch}/id")
    yield from (f"--target={job.target}", f"--pull={'always' if job.pull else 'missing'}")
    for name, kind in (("nofile", resource.RLIMIT_NOFILE), ("nproc", resource.RLIMIT_NPROC)):
        limit = resource.getrlimit(kind)[1]  # buildah's default can be higher, which the task may not set.
        yield f"--ulimit={name}={limit}:{limit}"
    yield from (f"--build-arg={name}={value}" for name, value in job.args.items())
    yield from (f"--label={name}={value}" for name, value in job.labels.items())
    for name in job.secrets:
        path = Path(os.environ["SWARMBUS_SECRETS_DIR"], name)
        yield f"--authfile={path}" if name == LOGIN_SECRET else f"--secret=id={name},src={path}"


def _run(command: tuple[str, ...], log: Callable[[str], None]) -> None:
    last = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, umask=0o022) as process:
        assert process.stdout is not None, "stdout is a pipe"
        while line := process.stdout.readline(_LINE_BYTES_MAX):
            log(text := line.decode(errors="replace").rstrip())
            last = text if text.startswith("Error: ") else f"{last} {text}"[-_ERROR_LENGTH_MAX:]
    if process.returncode:
        raise _build_error(last.removeprefix("Error: ").strip())


def _build_error(reason: str) -> SwarmError:
    error = (Unavailable if _NETWORK_ERROR.search(reason) else FailedPrecondition)(f"the Dockerfile failed: {reason}")
    if _LOGIN_ERROR.search(reason):
        error.add_note(
            f"check the image's name; to log in, store a Docker config.json as the secret {LOGIN_SECRET}, and deploy "
            f"with --build-secret {LOGIN_SECRET}"
        )
    elif "rejected by policy" in reason:
        error.add_note("FROM and --from must name a stage, or an image in a registry")
    return error
