"""Tests for the output of ``why`` and ``history``."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.cli.subcommands.events import format_event_line
from swarmbus.cli.subcommands.history import format_field_changes, format_transaction_lines
from swarmbus.cli.subcommands.why import _fetch_diagnosis, format_diagnosis
from swarmbus.client.watch import ObjectChange
from swarmbus.kit.messages.control import ObjectEvent, ObjectEvents
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Endpoint, Meta, Service, Task
from swarmbus.kit.model.specs import Annotations, EndpointSpec, Placement, PortConfig, Replicated, ServiceSpec
from swarmbus.kit.model.status.issues import Issue, NearestMiss, PlacementFailure
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.state.tables import Table, encode_object
from tests.support.running import run_async


def test_why_command_shows_placement_failures_closest_node_and_suggested_fix() -> None:
    finding = Issue(
        about="3 tasks, task web.1.x and others",
        state="pending, wanted running",
        waits_for="a node that fits",
        since=100.0,
        refusals=(PlacementFailure(reason="insufficient resources on 2 nodes", nodes=2, remedy="reserve less"),),
        nearest=NearestMiss(node_id="n1", node_name="alpha", lacks=("4 GiB of memory wanted, 1 GiB of memory free",)),
        remedy="reserve less",
    )
    assert list(format_diagnosis(WhyReply(noun="service", name="web", findings=(finding,)), 160.0)) == [
        "3 tasks, task web.1.x and others (pending, wanted running)",
        "  waits for a node that fits, for 1 minute",
        "    insufficient resources on 2 nodes",
        "  closest match: alpha: 4 GiB of memory wanted, 1 GiB of memory free",
        "  to fix: reserve less",
    ]


def test_why_command_reports_healthy_object() -> None:
    assert list(format_diagnosis(WhyReply(noun="node", name="alpha"), 0.0)) == ["node alpha is in its desired state"]


def test_history_shows_actor_and_changed_fields() -> None:
    old = Service(id=ServiceId("s"), spec=ServiceSpec(annotations=Annotations(name="web")))
    changed = replace(old.spec, mode=Replicated(replicas=3))
    new = replace(old, spec=changed, previous_spec=old.spec, previous_spec_version=1)
    event = ObjectEvent(action="update", table="service", object=encode_object(new), old=encode_object(old))
    step = ObjectEvents(
        version=7, events=(event,), actor="user 0 on osejb6q1yx8l", cause="control.update_service", at=0.0
    )
    assert list(
        format_transaction_lines(step, {NodeId("osejb6q1yx8l"): "n1"}, is_short=False, no_trunc=False, for_script=True)
    ) == [
        "7  -  user 0 on n1: control.update_service",
        "    update service web",
        "        spec.mode.replicas: 1 → 3",
    ]
    assert format_field_changes(replace(event, old=b""), is_short=False, no_trunc=False) == []
    served = replace(event, old=encode_object(old), object=encode_object(replace(old, endpoint=Endpoint())))
    assert format_field_changes(served, is_short=False, no_trunc=False) == ["endpoint.spec.mode: nothing → vip"]
    constrained = replace(new.spec.task, placement=Placement(constraints=("node.role==worker",)))
    later = replace(
        event, old=event.object, object=encode_object(replace(new, spec=replace(new.spec, task=constrained)))
    )
    assert format_field_changes(later, is_short=False, no_trunc=False) == [
        'spec.task.placement.constraints: nothing → ["node.role==worker"]'
    ]


def test_history_shows_added_and_removed_list_items() -> None:
    ports = tuple(PortConfig(target_port=80, published_port=number) for number in (8080, 8081))
    old = Service(
        id=ServiceId("s"), spec=ServiceSpec(annotations=Annotations(), endpoint=EndpointSpec(ports=ports[:1]))
    )
    new = replace(old, spec=replace(old.spec, endpoint=EndpointSpec(ports=ports)))
    event = ObjectEvent(action="update", table="service", object=encode_object(new), old=encode_object(old))
    (change,) = format_field_changes(event, is_short=False, no_trunc=False)
    assert change.startswith("spec.endpoint.ports: nothing → ")
    assert "published_port=8081" in change


def test_remove_event_uses_transaction_time() -> None:
    gone = Service(id=ServiceId("s"), meta=Meta(updated_at=60.0), spec=ServiceSpec(annotations=Annotations(name="web")))
    change = ObjectChange(version=7, action="remove", table=Table.SERVICE, object=gone, at=120.0)
    assert (
        format_event_line(change, {}, {}, for_script=True) == f"7  {format_timestamp(120.0)}  service  remove  s  web"
    )


def test_task_event_shows_task_name_and_actor() -> None:
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, slot=2)
    change = ObjectChange(version=7, action="update", table=Table.TASK, object=task, at=120.0, actor="user 0 on n")
    line = format_event_line(change, {NodeId("n"): "alpha"}, {ServiceId("s"): "web"}, for_script=True)
    assert line.endswith("task  update  t  web.2  new, desired running  by user 0 on alpha")
    named = format_event_line(change, {NodeId("n"): "alpha"}, {}, for_script=False)
    assert named.endswith("by root on alpha")


@pytest.mark.parametrize(("kind", "noun"), [("credential", "stack"), ("volume", "volume")])
def test_why_shows_stack_issues_when_other_object_has_its_name(kind: str, noun: str) -> None:
    own = Issue(kind="service", id="s", name="shop_web", stack="shop", severity="bad", text="down")
    other = replace(own, kind=kind, name="shop", stack="")
    client, stack = AsyncMock(), WhyReply(noun="stack", name="shop", issues=(own,), notes=("deploying",))
    client.why.return_value, client.issues.list.return_value = stack, (own, other)
    reply = run_async(_fetch_diagnosis(SimpleNamespace(client=client), "shop"))
    assert reply == replace(stack, noun=noun, issues=(own, other))
