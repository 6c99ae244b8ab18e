"""Determines which data a service writes to, and whether two services may write to the same data.

Services share volumes on purpose, as a web server and a worker share uploads, and no setting declares that. So the rule
depends on what the two services run:

- Two database servers on one data directory always corrupt it. The leader rejects that (``local_volumes/writers.py``),
  and a node never starts the second one (``agent/core/volume_locks.py``).
- Two services with the same program and mount target may be one service under two names. That is a warning, unless a
  deployment shows that it is a rename (``releases/workflows/planning/handovers.py``).
- Different programs share on purpose.

A mount that is read-only or has ``volume-pin=no`` isn't subject to any of these rules.
"""

from __future__ import annotations

import posixpath
import re
from typing import Final, NamedTuple

from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.specs import Mount, Replicated, ServiceSpec, get_argv, is_job
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.databases import guess_engine, recognize_database
from swarmbus.kit.model.storage.local_volumes import (
    DOCKER,
    get_requested_pinning,
    get_volume_engine,
    is_directory_mount,
    list_source_names,
)
from swarmbus.kit.model.storage.mounted_data import locate_data
from swarmbus.kit.model.syntax.image_names import identify_repository
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

Template = ServiceSpec | SpecVersion

_SERVICE_NAME: Final = re.compile(r"{{-?\s*\.Service\.Name\s*-?}}")
_UNIQUE_FIELD: Final = re.compile(r"\.(?:Service\.ID|Task\.ID|Task\.Name)\b")
_SYSTEM_PATH: Final = re.compile(r"/(?:dev|proc|sys|run|var/run)(?:/|$)|/$")
_CONFIG_FILE: Final = re.compile(
    r"\.(?:sock|conf|config|cnf|cfg|ini|env|ya?ml|toml|xml|json|properties|hcl|txt|html|sh|py|js|php|lua|sql|pem|crt|key)$"
)
_NOT_DATA_TARGET: Final = re.compile(r"/(?:run|var/run|tmp|etc|var/log|docker-entrypoint-initdb\.d)(?:/|$)")


class DataSource(NamedTuple):
    """A volume or a host directory."""

    engine: str
    """The container engine that has the volume. Empty for a volume of the node, and for a host directory."""
    name: str
    """The volume's name, or the directory's absolute path."""
    subpath: str = ""

    def __str__(self) -> str:
        path = posixpath.join(self.name, self.subpath).rstrip("/")
        return f"directory {path}" if path.startswith("/") else f"volume {path}"


class DatabaseFiles(NamedTuple):
    """The data directory of a database server."""

    engine: str
    data: DataSource
    directory: str | None
    """Its path inside ``data``, or None if only the server's configuration has it."""
    is_certain: bool = True
    """False if only the mount's target suggests a server. A backup tool can have the same mount."""
    other_slots: tuple[DataSource, ...] = ()
    """With ``SLOT_SUFFIX``, the volumes of slots 2 and 3. ``data`` is then that of slot 1."""

    @property
    def all_data(self) -> tuple[DataSource, ...]:
        return (self.data, *self.other_slots)

    def overlaps(self, other: DatabaseFiles) -> bool:
        is_apart = None not in {self.directory, other.directory} and self.directory != other.directory
        return self.engine == other.engine and not set(self.all_data).isdisjoint(other.all_data) and not is_apart


def map_written_data(template: Template) -> dict[DataSource, Mount]:
    """Return the data that a service's tasks write to and that outlives them, with its mounts."""
    found: dict[DataSource, Mount] = {}
    for mount in template.task.container.mounts:
        is_written = not mount.read_only and get_requested_pinning(mount) is not False
        for data in identify_data(template, mount) if is_written else ():
            found.setdefault(data, mount)
    return found


def identify_data(template: Template, mount: Mount) -> tuple[DataSource, ...]:
    """Return the data of a mount, which is nothing if it is temporary, a system path, or a configuration file.

    A volume with ``SLOT_SUFFIX`` has one entry for each slot.
    """
    if (data := _identify_source(template, mount)) is None:
        return ()
    return tuple(data._replace(name=name) for name in list_source_names(data.name))


def _identify_source(template: Template, mount: Mount) -> DataSource | None:
    if mount.type not in {MountType.VOLUME, MountType.BIND} or not mount.source or _UNIQUE_FIELD.search(mount.source):
        return None
    if is_directory_mount(template.task, mount):
        return None
    source = _SERVICE_NAME.sub(lambda _: template.annotations.name, mount.source)
    location, subpath = locate_data(source, mount.volume_driver_options), mount.subpath.strip("/")
    if mount.type is MountType.VOLUME and not location.path:
        return DataSource(get_volume_engine(template.task.driver), source, subpath)
    if mount.type is MountType.BIND and location.volume:
        return DataSource(DOCKER, location.volume, location.path.partition("/_data")[2].strip("/"))
    if _SYSTEM_PATH.match(location.path) or _CONFIG_FILE.search(source) or mount.target.startswith("/etc/"):
        return None
    return DataSource("", location.path or source, subpath)


def locate_database(template: Template) -> DatabaseFiles | None:
    """Return the files of the database server that a service runs, if it is clear which mount has them."""
    written = map_written_data(template)
    if (files := _locate_files(template, written)) is None:
        return None
    first, *others = identify_data(template, written[files.data])
    return files._replace(data=first, other_slots=tuple(others))


def _locate_files(template: Template, written: dict[DataSource, Mount]) -> DatabaseFiles | None:
    server = recognize_database(template.task) if written else None
    targets = {posixpath.normpath(mount.target): data for data, mount in written.items()}
    if server is not None and server.directory:
        top = max((each for each in targets if f"{server.directory}/".startswith(f"{each}/")), key=len, default="")
        return DatabaseFiles(server.engine, targets[top], server.directory.removeprefix(top)) if top else None
    # A primary and its replica can share other volumes, such as an archive, certificates, or a socket directory.
    engines = {each: engine for each in targets if (engine := guess_engine(template.task.container, each))}
    default = [each for each, engine in engines.items() if server is None or engine == server.engine]
    candidates = [each for each in default if posixpath.basename(each) == "data"] or default
    if server is None:
        # An image that is built from a database's image has another name, but it keeps the data directory.
        return DatabaseFiles(engines[candidates[0]], targets[candidates[0]], None, False) if candidates else None
    candidates = candidates or [each for each in targets if each == "/data"]
    # An image's own data directory is an anonymous volume, unless the service mounts something there.
    if not candidates and template.task.driver != DOCKER:
        candidates = [each for each in targets if not _NOT_DATA_TARGET.match(each)]
    return DatabaseFiles(server.engine, targets[candidates[0]], None) if len(candidates) == 1 else None


def find_database_conflict(one: Template, other: Template) -> DatabaseFiles | None:
    """Return the files that two services would corrupt if they ran on the same node."""
    if not list_shared_data(one, other):
        return None
    files, others = locate_database(one), locate_database(other)
    return files if files and others and is_conflict((one, files), (other, others)) else None


def is_conflict(one: tuple[Template, DatabaseFiles], other: tuple[Template, DatabaseFiles]) -> bool:
    """Return whether two services, each given with its files, are servers on the same files."""
    is_certain = one[1].is_certain and other[1].is_certain
    return one[1].overlaps(other[1]) and (is_certain or is_same_program(one[0], other[0]))


def list_shared_data(one: Template, other: Template) -> list[DataSource]:
    """Return the data that both services write to."""
    if not (one.task.container.mounts and other.task.container.mounts):
        return []
    return sorted(map_written_data(one).keys() & map_written_data(other).keys())


def is_same_program(one: Template, other: Template) -> bool:
    """Return whether two services run the same command in any version of the same image."""

    def identify(template: Template) -> tuple[object, ...]:
        container = template.task.container
        return identify_repository(container.image), get_argv(container)

    return identify(one) == identify(other)


def has_anti_affinity(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Return whether either service avoids the nodes of the other. A system service ignores others' rules."""
    pairs = ((one, other), (other, one))
    return any(a.annotations.name in b.task.placement.anti_affinity and not classify_system_task(a) for a, b in pairs)


def is_long_running(spec: ServiceSpec) -> bool:
    """Return whether a service keeps tasks running, or starts them on demand."""
    return not is_turned_off(spec) and not is_job(spec)


def is_turned_off(spec: ServiceSpec) -> bool:
    return spec.autoscale is None and spec.mode == Replicated(replicas=0)


def list_taken_data(
    giver: tuple[ServiceSpec | None, ServiceSpec | None], taker: tuple[ServiceSpec | None, ServiceSpec | None]
) -> list[DataSource]:
    """Return the data that one service stops writing to and another starts to. Each is given as its old and new spec."""

    def list_data(spec: ServiceSpec | None) -> set[DataSource]:
        return set() if spec is None or is_turned_off(spec) else set(map_written_data(spec))

    return sorted((list_data(giver[0]) - list_data(giver[1])) & (list_data(taker[1]) - list_data(taker[0])))
