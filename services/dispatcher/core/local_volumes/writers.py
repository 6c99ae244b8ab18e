"""Rejects a change that would run two database servers on one data directory, and warns about doubtful sharing.

``kit/model/workloads/writers.py`` explains the rule. Every request that creates or changes a service passes this check.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from swarmbus.dispatcher.core.local_volumes.affinity import is_volume_unpinned, max_concurrent_tasks
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Object, Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.databases import POSTGRESQL
from swarmbus.kit.model.storage.local_volumes import SLOT, is_stored_on_node
from swarmbus.kit.model.workloads.constraints import (
    STANDBY,
    is_on_standby,
    parse_constraints,
    satisfies_all_constraints,
)
from swarmbus.kit.model.workloads.writers import (
    DatabaseFiles,
    DataSource,
    find_database_conflict,
    has_anti_affinity,
    is_conflict,
    is_long_running,
    is_same_program,
    list_shared_data,
    locate_database,
    map_written_data,
)
from swarmbus.kit.state.view import StoreView


class Server:
    """A long-running service that runs a database server."""

    def __init__(self, view: StoreView, service: Service, files: DatabaseFiles) -> None:
        self._view, self.service, self.files = view, service, files
        mount = map_written_data(service.spec)[files.data]
        self.is_local = is_stored_on_node(mount.volume_driver, mount.volume_driver_options)
        self.is_on_standby = is_on_standby(service.spec)

    @cached_property
    def nodes(self) -> frozenset[NodeId] | None:
        """The nodes that satisfy the service's constraints, or None if it has no constraints."""
        texts = tuple(each for each in self.service.spec.task.placement.constraints if each != STANDBY)
        constraints, nodes = parse_constraints(texts), self._view.nodes.values()
        return frozenset(each.id for each in nodes if satisfies_all_constraints(each, constraints)) if texts else None

    def may_meet(self, other: Server) -> bool:
        """Return whether both can reach the same copy. A primary and a replica often have one path on two hosts."""
        if not self.is_local:
            return True
        if has_anti_affinity(self.service.spec, other.service.spec):
            return False
        limits = [each for each in (self.nodes, other.nodes) if each is not None]
        return not limits or not limits[0].isdisjoint(limits[-1])


Writers = Mapping[DataSource, Sequence[Server]]
"""The database servers on each volume or directory."""


def may_add_writer(obj: Object | None) -> bool:
    """Return whether a write must pass ``check_one_writer`` again once no other such write is in flight."""
    return isinstance(obj, Service) and is_long_running(obj.spec) and locate_database(obj.spec) is not None


def check_one_writer(view: StoreView, service: Object | None) -> None:
    """Raise FailedPrecondition if storing a service adds a second server to a database's files.

    A conflict that is already stored is an issue instead, so that it doesn't block the changes that resolve it.
    """
    if not isinstance(service, Service) or not may_add_writer(service):
        return
    name, stored = service.name, view.services.get(service.id)
    writers = index_writers(
        view, (each for each in view.services.values() if list_shared_data(service.spec, each.spec))
    )
    before, server = None if stored is None else find_server(view, stored), find_server(view, service)
    assert server is not None, "the service may add a writer"
    known = set() if before is None else {other.id for other in list_conflicts(before, writers)}
    files = server.files
    for other in list_conflicts(server, writers):
        if other.id not in known:
            raise FailedPrecondition(
                f"{name} and {other.name} would both run {files.engine} on {files.data}, which corrupts the database: "
                f"if {name} replaces {other.name}, first run `swarmctl service rm {other.name}`, which keeps the data; "
                f"otherwise, give {name} its own volume"
            )
    is_stored = before is not None and _has_replicas_on_same_files(view, before, is_new=False)
    if not is_stored and _has_replicas_on_same_files(view, server, is_new=stored is None):
        raise FailedPrecondition(
            f"the replicas of {name} would each run {files.engine} on {files.data}, which corrupts the "
            f"database: keep one replica, or add {{{{{SLOT}}}}} to the mount's source to give each replica its own data"
        )


def find_server(view: StoreView, service: Service) -> Server | None:
    files = locate_database(service.spec) if is_long_running(service.spec) else None
    return None if files is None else Server(view, service, files)


def index_writers(view: StoreView, services: Iterable[Service]) -> Writers:
    return group_values(
        (data, server)
        for server in filter(None, (find_server(view, each) for each in services))
        for data in server.files.all_data
    )


def list_conflicts(server: Server, writers: Writers) -> Iterator[Service]:
    """Yield the other services that run a database server on the same files."""
    service = server.service
    for other in dict.fromkeys(*writers.get(data, ()) for data in server.files.all_data):
        if (
            other.service.id != service.id
            # The services of a migration are created on standby, and must be rejected before anything is stopped.
            and other.is_on_standby == server.is_on_standby
            and is_conflict((service.spec, server.files), (other.service.spec, other.files))
            and server.may_meet(other)
        ):
            yield other.service


def _has_replicas_on_same_files(view: StoreView, server: Server, *, is_new: bool) -> bool:
    """Return whether several replicas would open the same files.

    The replicas on a pinned volume always do. With a copy on each node, those of a new service can run apart, and a
    node never starts a second PostgreSQL server. Other engines lock their files there, or serve as caches.
    """
    spec, files = server.service.spec, server.files
    if max_concurrent_tasks(spec) <= 1 or SLOT in files.data.name or files.other_slots:
        return False
    mount = map_written_data(spec)[files.data]
    volumes = (each for each in list_slot_volume_mounts(spec, server.service.id, 1) if each.mount == mount)
    if any(not is_volume_unpinned(view, spec, each) for each in volumes):
        return files.is_certain or files.engine == POSTGRESQL
    is_apart = server.is_local and (is_new or spec.task.placement.max_replicas == 1)
    return files.engine == POSTGRESQL and not is_apart


def list_sharing_warnings(
    spec: ServiceSpec, stored: ServiceSpec | None, others: Iterable[ServiceSpec]
) -> Iterator[str]:
    """Yield a warning for each service with which a spec starts to share data in a way that may be unintended."""
    name, added = spec.annotations.name, map_written_data(spec).keys() - (map_written_data(stored) if stored else ())
    if not added or not is_long_running(spec):
        return
    for other in others:
        other_name = other.annotations.name
        shared = sorted(added & map_written_data(other).keys())
        if not shared or other_name == name or not is_long_running(other) or find_database_conflict(spec, other):
            continue
        files, own = locate_database(other), locate_database(spec)
        if files is not None and files.data in shared and not (own and own.is_certain):
            yield (
                f"warning: {name} can write to {files.data}, where {other_name} stores a {files.engine} database: "
                "make the mount read-only, unless it must change these files"
            )
        elif own is not None and own.data in shared and not (files and files.is_certain):
            yield (
                f"warning: {other_name} can write to {own.data}, where {name} stores a {own.engine} database: "
                "if it runs a server too, remove it first"
            )
        elif is_same_program(spec, other) and files is None:
            first, second = sorted((name, other_name))
            yield (
                f"warning: {first} and {second} run the same program on {shared[0]}, which corrupts a database: "
                "if one replaces the other, remove the old one first"
            )
