"""Tests the leader's decisions about leases, records, and notes, and the access of users to stored leases."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control import extensions, services
from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore
from swarmbus.dispatcher.core.leases.keeper import WRITES_BURST
from swarmbus.dispatcher.core.leases.stored import LEASES, describe_lease, find_lease_holder
from swarmbus.dispatcher.shell.leases import LeaseServer
from swarmbus.kit.errors import FailedPrecondition, NotFound, ResourceExhausted
from swarmbus.kit.messages import control
from swarmbus.kit.messages.backup import StoredObject
from swarmbus.kit.messages.extensions import GET_RESOURCE
from swarmbus.kit.messages.leases import GET_LEASE, TaskLeaseRequest
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Resource, Service, Task
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.leases import RECORD_BYTES_MAX, LeaseAction
from swarmbus.kit.state.tables import Table, encode_object
from swarmbus.kit.state.transaction import Op, TxResult, build_remove_op, build_update_op
from tests.support.components.user_requests import OPERATOR, SITE_OPERATOR, build_spec, build_state, send
from tests.support.inputs.stored_leases import build_lease_objects, with_lease
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.leased_swarm import DURATION_S, LeasedSwarm

READ, ACQUIRE, RENEW, RELEASE, WRITE = LeaseAction
EXPIRY_S = DURATION_S + 1


def hold_lease(history: int = 5) -> LeasedSwarm:
    swarm = LeasedSwarm(history)
    assert swarm.send(swarm.first, ACQUIRE).is_done
    assert swarm.send(swarm.first, WRITE, record="state").is_done
    return swarm


def find_resource(swarm: LeasedSwarm) -> Resource:
    found = LEASES.find(swarm.state, swarm.service().id)
    assert found is not None
    return found


def test_lease_renewals_notes_and_expiry_write_nothing() -> None:
    swarm = hold_lease()
    version = swarm.state.version
    for action in (RENEW, ACQUIRE, RENEW):
        swarm.wait(DURATION_S)
        assert not swarm.send(swarm.second, ACQUIRE, note="waiting").is_done
        assert swarm.send(swarm.first, action, note="leading").is_done
    swarm.wait(EXPIRY_S)
    assert swarm.send(swarm.second).is_expired
    assert find_lease_holder(swarm.state, swarm.service()) == swarm.first
    renewed = swarm.send(swarm.first, RENEW)
    assert (renewed.is_done, renewed.is_expired, renewed.lease_number) == (True, False, 1)
    assert swarm.state.version == version


def test_expired_lease_passes_to_one_task() -> None:
    swarm = hold_lease()
    swarm.wait(EXPIRY_S)
    assert not swarm.send(swarm.second, RENEW).is_done
    taken = swarm.send(swarm.second, ACQUIRE)
    assert (taken.holder_id, taken.holder_slot, taken.lease_number, taken.is_expired) == (swarm.second.id, 2, 2, False)
    assert not any(swarm.send(swarm.first, action).is_done for action in (ACQUIRE, RENEW, RELEASE))


def test_new_leader_counts_full_lease_duration() -> None:
    swarm = hold_lease()
    swarm.wait(EXPIRY_S)
    swarm.change_keeper()
    assert not swarm.send(swarm.second, ACQUIRE).is_done
    swarm.wait(DURATION_S)
    assert not swarm.send(swarm.second, ACQUIRE).is_done
    swarm.wait(1)
    assert swarm.send(swarm.second, ACQUIRE).is_done


def test_lease_does_not_expire_while_leader_is_frozen() -> None:
    swarm = hold_lease()
    swarm.keeper_now += 60
    assert not swarm.send(swarm.second, ACQUIRE).is_done


@pytest.mark.parametrize("is_leader_new", [False, True])
def test_renewal_defeats_takeover_in_flight(is_leader_new: bool) -> None:
    swarm = hold_lease()
    swarm.wait(EXPIRY_S)
    takeover = swarm.decide(swarm.second, ACQUIRE)
    if is_leader_new:
        swarm.change_keeper()
    assert swarm.send(swarm.first, RENEW).is_done
    assert swarm.write(*takeover.ops).conflict is not None


def test_delayed_release_does_not_end_renewed_lease() -> None:
    swarm = hold_lease()

    def get_ticket() -> str:
        reply = swarm.decide(swarm.first, RELEASE).reply
        assert reply is not None
        return reply.release_ticket

    ticket = get_ticket()
    assert swarm.send(swarm.first, RENEW).is_done
    assert not swarm.decide(swarm.first, RELEASE, ticket).ops
    in_flight = swarm.decide(swarm.first, RELEASE, get_ticket())
    assert swarm.send(swarm.first, RENEW).is_done
    assert swarm.write(*in_flight.ops).conflict is not None


def test_stopping_task_can_hand_over_but_not_acquire_lease() -> None:
    swarm = hold_lease()
    swarm.write(build_update_op(replace(swarm.first, desired_state=TaskState.SHUTDOWN)))
    assert swarm.send(swarm.first, ACQUIRE).is_done
    assert swarm.send(swarm.first, WRITE, record="next", record_version=1).is_done
    swarm.change_keeper()
    released = swarm.send(swarm.first, RELEASE)
    assert (released.is_done, released.holder_id, released.holder_slot) == (True, "", 1)
    assert [each.is_stopping for each in released.tasks] == [True, False, False]
    assert not swarm.send(swarm.first, ACQUIRE).is_done
    assert swarm.send(swarm.second, ACQUIRE).is_done


def test_holder_exit_frees_lease_even_after_task_is_deleted() -> None:
    swarm = hold_lease(history=0)
    swarm.end_task(swarm.first, TaskState.FAILED)
    swarm.advance_time(30)
    assert swarm.first.id not in swarm.state.tasks
    lease = describe_lease(swarm.state, swarm.service())
    assert (lease.holder_id, lease.holder_slot, lease.last_holder_slot) == (None, 0, 1)
    assert swarm.send(swarm.second, ACQUIRE).is_done


@pytest.mark.parametrize("loss", ["down", "orphaned", "deleted"])
def test_lease_of_lost_holder_must_expire(loss: str) -> None:
    swarm = hold_lease()
    swarm.lose_node(str(swarm.first.node_id))
    if loss == "orphaned":
        swarm.write(build_remove_op(swarm.state.nodes[swarm.first.node_id]))
    elif loss == "deleted":
        swarm.write(build_remove_op(swarm.first))
    swarm.advance_time(1)
    if loss == "orphaned":
        with pytest.raises(FailedPrecondition, match="is orphaned"):
            swarm.send(swarm.first, ACQUIRE)
    swarm.wait(DURATION_S)
    assert not swarm.send(swarm.second, ACQUIRE).is_done
    swarm.wait(1)
    assert swarm.send(swarm.second, ACQUIRE).is_done


def test_new_lease_scope_empties_record_and_waits_for_earlier_holder() -> None:
    swarm = hold_lease()
    swarm.responsive_nodes.discard(swarm.first.node_id)
    spec = swarm.service().spec
    swarm.update_service("web", with_lease(replace(spec, update=replace(spec.update, parallelism=0)), "2s", "two"))
    for task in (swarm.first, swarm.second):
        with pytest.raises(FailedPrecondition, match="locked out"):
            swarm.send(task, RENEW)
    swarm.advance_time(1)
    fresh = next(each for each in swarm.running() if each.spec_version > swarm.first.spec_version)
    swarm.wait(DURATION_S)
    seen = swarm.send(fresh, ACQUIRE)
    assert (seen.is_done, seen.record, seen.holder_id, seen.holder_slot) == (False, "", "", 0)
    assert swarm.first.id not in {each.task_id for each in seen.tasks}
    assert find_lease_holder(swarm.state, swarm.service()) is None
    swarm.wait(1)
    assert swarm.send(fresh, ACQUIRE).lease_number == 2


def test_record_of_earlier_scope_does_not_return_with_rollback() -> None:
    swarm = hold_lease()
    swarm.responsive_nodes.clear()
    for scope in ("two", "one"):
        swarm.update_service("web", with_lease(swarm.service().spec, "10s", scope))
        swarm.advance_time(1)
    assert swarm.send(swarm.third).record == ""
    assert not swarm.send(swarm.third, WRITE, record="old", record_version=1).is_done


def test_record_write_limit_does_not_delay_lease() -> None:
    swarm = LeasedSwarm()
    for version in range(WRITES_BURST):
        assert swarm.send(swarm.first, WRITE, record="x", record_version=version).is_done
    assert not swarm.send(swarm.second, WRITE, record="y", record_version=0).is_done
    with pytest.raises(ResourceExhausted):
        swarm.send(swarm.first, WRITE, record_version=WRITES_BURST)
    assert swarm.send(swarm.first, ACQUIRE).record == "x"


def test_note_is_shown_while_its_task_sends_requests() -> None:
    swarm = LeasedSwarm()
    swarm.send(swarm.first, note="one")
    assert not swarm.send(swarm.second, note="two").has_all_notes
    swarm.wait(EXPIRY_S)
    seen = swarm.send(swarm.first)
    assert ([each.note for each in seen.tasks], seen.has_all_notes) == (["one", None, None], True)
    swarm.change_keeper()
    seen = swarm.send(swarm.first)
    assert ([each.note for each in seen.tasks], seen.has_all_notes) == ([None] * 3, False)


def test_node_cannot_use_lease_of_task_on_another_node() -> None:
    swarm = hold_lease()
    with pytest.raises(NotFound):
        swarm.send(replace(swarm.first, node_id=swarm.second.node_id))


def test_stored_lease_is_removed_with_service_even_if_written_later() -> None:
    swarm = LeasedSwarm()
    in_flight = swarm.decide(swarm.first, ACQUIRE)
    swarm.remove_service("web")
    swarm.advance_time(1)
    assert swarm.write(*in_flight.ops).conflict is None
    swarm.wait(EXPIRY_S)
    swarm.advance_time(1)
    assert not swarm.state.resources


def recreate_service(swarm: LeasedSwarm, name: str = "web") -> Task:
    swarm.remove_service("web")
    spec = with_lease(a_service_spec(name=name, mode=Replicated(replicas=3)), "2s", "two")
    request = control.CreateServiceRequest(spec=spec)
    swarm.write(*services.create_service(swarm.state, request, ServiceId("again"), swarm.now, None).ops)
    swarm.advance_time(1)
    return next(each for each in swarm.state.tasks_of_service(ServiceId("again")).values() if each.node_id)


@pytest.mark.parametrize("is_leader_new", [False, True])
def test_recreated_service_waits_until_lease_of_lost_holder_expires(is_leader_new: bool) -> None:
    swarm = hold_lease()
    swarm.responsive_nodes.discard(swarm.first.node_id)
    fresh = recreate_service(swarm)
    if is_leader_new:
        swarm.wait(DURATION_S)
        swarm.change_keeper()
    swarm.wait(DURATION_S)
    seen = swarm.send(fresh, ACQUIRE)
    assert (seen.is_done, seen.holder_id, seen.record) == (False, "", "")
    swarm.wait(1)
    assert swarm.send(fresh, ACQUIRE).is_done
    swarm.advance_time(1)
    assert LEASES.find(swarm.state, swarm.first.service_id) is None


@pytest.mark.parametrize("name", ["web", "other"])
def test_new_service_does_not_wait_for_exited_or_unrelated_holder(name: str) -> None:
    swarm = hold_lease()
    if name == "other":
        swarm.responsive_nodes.discard(swarm.first.node_id)
    assert swarm.send(recreate_service(swarm, name), ACQUIRE).is_done


def test_cluster_backup_and_restore_omit_stored_lease() -> None:
    swarm = hold_lease()
    groups = objects_to_back_up(swarm.state, swarm.state.take_snapshot())
    assert not any(isinstance(each, Resource) for group in groups for each in group)
    from_earlier_release = StoredObject(table=Table.RESOURCE, object=encode_object(find_resource(swarm)))
    assert plan_backup_restore(MemorySwarm().state, (from_earlier_release,))[1] == 0


def test_acquisition_is_not_acknowledged_if_removal_of_service_overtakes_it() -> None:
    swarm = LeasedSwarm()

    async def propose(ops: tuple[Op, ...], **_: object) -> TxResult:
        swarm.remove_service("web")
        return swarm.write(*ops)

    runtime = Mock(clock=Mock(monotonic=lambda: 0.0), ids=swarm.ids)
    server = LeaseServer(swarm.state, runtime, Mock(propose=propose), AsyncMock(), Mock(), 0)
    request = TaskLeaseRequest(task_id=swarm.first.id, request=b'{"action": "acquire"}')
    with pytest.raises(NotFound):
        run_async(server.handle_request(Mock(caller=Mock(node_id=swarm.first.node_id)), request))


def test_users_cannot_write_stored_lease() -> None:
    swarm = hold_lease()
    resource = find_resource(swarm)
    with pytest.raises(FailedPrecondition):
        extensions.remove_resource(swarm.state, resource.id)
    with pytest.raises(FailedPrecondition):
        extensions.update_resource(swarm.state, resource.id, resource.meta.version, resource.spec)
    with pytest.raises(FailedPrecondition):
        extensions.create_resource(swarm.state, resource.spec, "", "id")


def test_users_see_lease_of_own_stacks_without_record() -> None:
    own, other = (Service(id=ServiceId(name), spec=with_lease(build_spec(name))) for name in ("site_db", "shop_db"))
    state = build_state(own, other)
    extension, resource = build_lease_objects(state, own, state.tasks[own.id])
    objects = (own, other, extension, resource)
    assert send(SITE_OPERATOR, GET_LEASE, control.GetRequest(ref="site_db"), *objects).holder_id == own.id
    with pytest.raises(NotFound):
        send(SITE_OPERATOR, GET_LEASE, control.GetRequest(ref="shop_db"), *objects)
    viewer = replace(OPERATOR, role=UserRole.VIEWER)
    assert send(viewer, GET_LEASE, control.GetRequest(ref="site_db"), *objects).lease_number == 1
    assert not send(viewer, GET_RESOURCE, control.GetRequest(ref=resource.id), *objects).resource.spec.payload


def test_operator_can_create_service_with_lease() -> None:
    request = control.CreateServiceRequest(spec=with_lease(build_spec("site_db")))
    assert send(SITE_OPERATOR, control.CREATE_SERVICE, request).service.name == "site_db"


def test_forced_recovery_empties_record_and_locks_out_holder_until_expiry() -> None:
    swarm = hold_lease()
    swarm.change_keeper(forced_count=1)
    seen = swarm.send(swarm.second)
    assert (seen.record, seen.holder_id, seen.holder_slot) == ("", "", 0)
    assert not any(swarm.send(swarm.second, WRITE, record="old", record_version=each).is_done for each in (1, 2, 3))
    assert not swarm.send(swarm.first, RENEW).is_done
    swarm.wait(DURATION_S)
    assert not swarm.send(swarm.second, ACQUIRE).is_done
    swarm.wait(1)
    assert swarm.send(swarm.second, ACQUIRE).is_done
    assert swarm.send(swarm.second, WRITE, record="new", record_version=seen.record_version).is_done
    swarm.change_keeper(forced_count=1)
    assert swarm.send(swarm.second, RENEW).record == "new"


def test_forced_recovery_clears_last_slot_of_free_lease() -> None:
    swarm = hold_lease()
    assert swarm.send(swarm.first, RELEASE).is_done
    swarm.change_keeper(forced_count=1)
    swarm.wait(0)
    assert describe_lease(swarm.state, swarm.service()).last_holder_slot == 0


def test_large_record_uses_up_limits_sooner() -> None:
    swarm, record = LeasedSwarm(), "x" * RECORD_BYTES_MAX
    for version in range(7):
        assert swarm.send(swarm.first, WRITE, record=record, record_version=version).is_done
    with pytest.raises(ResourceExhausted):
        swarm.send(swarm.first, WRITE, record=record, record_version=7)
    for _ in range(4):
        assert all(swarm.send(swarm.first, action).is_done for action in (ACQUIRE, RELEASE))
    with pytest.raises(ResourceExhausted):
        swarm.send(swarm.first, ACQUIRE)
    swarm.wait(4)
    assert swarm.send(swarm.second, ACQUIRE).is_done
