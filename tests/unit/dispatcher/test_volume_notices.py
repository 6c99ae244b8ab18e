"""Tests for the volume notices shown before a service is created or updated."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.warnings import collect_volume_warnings
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import Global, Placement, ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.storage.local_volumes import HeldVolume, get_volume_key
from tests.support.oracles.call_count import count_calls
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_volume_pinning import a_database, drain, spread, with_volume

START_FIRST = UpdateConfig(order=UpdateOrder.START_FIRST)


def notices_for(swarm: MemorySwarm, spec: ServiceSpec) -> tuple[str, ...]:
    return collect_volume_warnings(swarm.state, (spec,), removed=())


def add_existing_volume(swarm: MemorySwarm, node: str, name: str, written_at: float) -> None:
    """Make a node report a long-existing volume."""
    volume = HeldVolume(name=name, made_at=1.0, written_at=written_at, size_bytes=2 << 30)
    swarm.held.setdefault(NodeId(node), {})[get_volume_key(volume)] = volume
    swarm.report_volumes(NodeId(node))
    swarm.settle()


def test_pinning_notice_is_shown_only_on_service_creation() -> None:
    swarm = MemorySwarm(3)
    spec = with_volume()
    assert notices_for(swarm, spec) == (
        "db is pinned to its volume data: if that node is unavailable, db waits for it. For a cache, set volume-pin=no"
        " on the mount",
    )
    swarm.create_service(spec)
    swarm.advance_time(5)
    changed = replace(spec, task=replace(spec.task, force_update=7))
    assert notices_for(swarm, changed) == ()


def test_no_pinning_notice_is_shown_when_pinning_is_set_explicitly_or_does_not_apply() -> None:
    swarm = MemorySwarm(3)
    for keep in ("yes", "no"):
        assert notices_for(swarm, with_volume(keep=keep)) == ()
    assert notices_for(swarm, spread(with_volume("web", replicas=3))) == ()
    assert notices_for(swarm, replace(with_volume("web"), mode=Global())) == ()
    swarm.set_orchestration(keep_volumes=False)
    assert notices_for(swarm, with_volume()) == ()


def test_notice_for_new_service_shows_node_that_has_existing_volume_data() -> None:
    swarm, node = a_database()
    swarm.remove_service("db")
    swarm.advance_time(60)
    [notice] = notices_for(swarm, with_volume("shop"))
    assert notice.startswith(f"shop is pinned to its volume data on {node} (created ")


def test_notice_says_that_start_first_acts_as_stop_first() -> None:
    swarm = MemorySwarm(3)
    assert notices_for(swarm, with_volume(keep="yes", update=START_FIRST)) == (
        "db: start-first acts as stop-first, because only one task at a time can write to data",
    )


def test_notice_names_constraint_that_excludes_node_with_volume_data() -> None:
    swarm, node = a_database()
    spec = with_volume()
    elsewhere = replace(
        spec, task=replace(spec.task, placement=Placement(constraints=("node.labels.disk==ssd", f"node.id=={node}")))
    )
    assert notices_for(swarm, elsewhere) == (
        f"db.1 will wait: its volume data is on {node}, which does not satisfy node.labels.disk==ssd",
    )


def test_notice_warns_that_renamed_volume_starts_empty_and_names_old_volume() -> None:
    swarm, node = a_database()
    notices = notices_for(swarm, with_volume(source="pgdata"))
    assert any(
        notice.startswith(f"db starts with a new, empty volume pgdata; its data is in data on {node} (created ")
        for notice in notices
    )


def test_notice_mentions_unused_volume_when_stack_is_renamed() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(with_volume("shop_db", source="shop_data"))
    swarm.advance_time(5)
    [task] = swarm.running("shop_db")
    again = with_volume("store_db", source="store_data")
    assert not any("no service uses" in notice for notice in notices_for(swarm, again)), (
        "a volume in use must not be reported as unused"
    )
    swarm.remove_service("shop_db")
    swarm.advance_time(60)
    assert any(f"; no service uses shop_data on {task.node_id} (" in notice for notice in notices_for(swarm, again))


def test_notice_lists_size_and_age_of_each_copy_when_volume_is_on_several_nodes() -> None:
    swarm = MemorySwarm(3)
    add_existing_volume(swarm, "n1", "data", 1_700_000_000.0)
    add_existing_volume(swarm, "n3", "data", 1_600_000_000.0)
    assert notices_for(swarm, with_volume()) == (
        "data is on n1 (2GiB, written 2023-11-14) and n3 (2GiB, written 2020-09-13), so db waits unless it already"
        " uses one of them: to use the copy on n1, run `swarmctl volume pin data n1`; to use the copy on n3, run"
        " `swarmctl volume pin data n3`",
    )


def test_no_pinning_notice_is_shown_when_updating_service_whose_pinned_node_is_drained() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    assert notices_for(swarm, with_volume()) == ()


def test_notices_for_many_new_services_list_the_volumes_once() -> None:
    state, specs = MemorySwarm().state, [with_volume(f"db{number}", source=f"data{number}") for number in range(5)]
    assert count_calls(lambda: collect_volume_warnings(state, specs, removed=()))["list_local_volumes"] == 1
