"""Tests the order of issues that no link connects."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.root_causes import link_and_sort_issues
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Mount, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.issues import Issue


def test_full_disk_and_database_outage_precede_earlier_errors_of_their_clients() -> None:
    container = ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="data", target="/data"),))
    spec = ServiceSpec(annotations=Annotations(name="db"), task=TaskSpec(container=container))
    database = Service(id=ServiceId("db"), spec=spec)
    errors = Issue(kind="service", id="web:5xx", name="web", severity="bad", text="", since=1.0)
    issues = (
        errors,
        replace(errors, id="worker", name="worker", since=2.0, is_unavailable=True),
        replace(errors, id="db", name="db", since=3.0, is_unavailable=True),
        replace(errors, kind="disk", id="n1:/", name="n1", since=0.0),
    )
    ordered = link_and_sort_issues({each.key: each for each in issues}, {database.id: database})
    assert [each.name for each in ordered] == ["n1", "db", "worker", "web"]
