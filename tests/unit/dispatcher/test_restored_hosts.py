"""Tests that a restored cluster waits for the hosts that may have newer data than its backup records."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.control.backup import plan_backup_restore
from swarmbus.dispatcher.core.control.nodes import remove_node
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.kit.messages.control import RemoveNodeRequest
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_cluster_restores import NewCluster, back_up
from tests.unit.dispatcher.test_local_volumes import pin
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, with_volume
from tests.unit.dispatcher.test_why_findings import only_finding
from tests.unit.volume_backups.test_volume_restores import complete, other_nodes, start_restore


def remove(swarm, node_id):
    swarm.write(*remove_node(swarm.state, RemoveNodeRequest(node_id=node_id), None, swarm.now).ops)
    swarm.advance_time(30)


@pytest.mark.parametrize("newer_host", ["stays lost", "is removed", "is replaced", "was replaced", "rejoins"])
def test_service_does_not_start_on_copy_that_was_replaced_while_its_host_was_down(newer_host):
    old, lost = a_database()
    (target, third), parts = other_nodes(lost), back_up(old)
    old.lose_node(lost)
    old.advance_time(300)
    complete(old, start_restore(old, lost, target))
    fresh = NewCluster()
    if newer_host == "was replaced":
        fresh.join(MemorySwarm(0), target, has_id=False)
    fresh.restore(parts)
    chosen = fresh.join(old, lost)
    fresh.join(old, third)
    if newer_host == "is removed":
        remove(fresh, target)
    elif newer_host == "is replaced":
        fresh.join(MemorySwarm(0), target, has_id=False)
    elif newer_host == "rejoins":
        chosen = fresh.join(old, target)
    fresh.become_leader()
    fresh.advance_time(600)
    assert fresh.nodes_of() == set()
    remedy = only_finding(fresh, "db").remedy
    assert "swarmctl volume pin data" in remedy
    can_join = newer_host in {"stays lost", "is replaced", "was replaced"}
    assert (f"join {target}," in remedy, "join " in remedy) == (can_join, can_join)
    pin(fresh, chosen)
    fresh.advance_time(60)
    assert (fresh.nodes_of(), find_volume_problems(fresh.state)) == ({chosen}, ())


def restore_older_backup():
    """Return a cluster with a database, and a cluster that has restored a backup from before it and deployed it again."""
    old = MemorySwarm(2)
    parts = back_up(old)
    old.create_service(with_volume())
    old.advance_time(30)
    fresh = NewCluster()
    fresh.restore(parts)
    fresh.create_service(with_volume())
    fresh.advance_time(600)
    return old, fresh


@pytest.mark.parametrize("other_host", ["rejoins", "is removed"])
def test_service_that_is_newer_than_backup_waits_for_every_host(other_host):
    old, fresh = restore_older_backup()
    host = fresh.join(old, "n1")
    assert fresh.nodes_of() == set()
    assert "swarmctl volume pin data n1" in only_finding(fresh, "db").remedy
    if other_host == "rejoins":
        fresh.join(old, "n2")
    else:
        remove(fresh, "n2")
    assert [task.node_id for task in fresh.running("db")] == [host]
    assert not fresh.state.resources, "the record must not outlast the former nodes"


def test_recovery_from_kit_waits_for_no_host():
    old, _ = a_database()
    fresh = NewCluster()
    for part in back_up(old):
        result, _ = plan_backup_restore(fresh.state, part.objects, at=part.at, has_local_volumes=True, is_recovery=True)
        assert not result.ops or fresh.write(*result.ops).conflict is None
    fresh.create_service(with_volume("web", source="new"))
    fresh.advance_time(30)
    assert (fresh.nodes_of(), fresh.nodes_of("web")) == (set(), {"manager"})


def test_forced_pin_starts_new_service_before_hosts_rejoin():
    _, fresh = restore_older_backup()
    assert "swarmctl volume pin --force data NODE" in only_finding(fresh, "db").remedy
    pin(fresh, "manager", force=True)
    fresh.advance_time(30)
    assert fresh.nodes_of() == {"manager"}


def test_service_that_is_newer_than_backup_does_not_start_on_superseded_copy():
    old, fresh = restore_older_backup()
    fresh.join_last(old, "n1", superseded=(DATA,))
    assert fresh.nodes_of() == set()
    assert "old copy" in only_finding(fresh, "db").waits_for


def test_replica_that_is_newer_than_backup_waits_for_its_volume():
    old = MemorySwarm(2)
    old.create_service(with_volume(source="pg-{{.Task.Slot}}"))
    old.advance_time(5)
    fresh = NewCluster()
    fresh.restore(back_up(old))
    for swarm in (old, fresh):
        swarm.scale("db", 2)
        swarm.advance_time(60)
    assert fresh.nodes_of() == set()
    fresh.join_last(old, "n1")
    assert {x.slot: x.node_id for x in fresh.running("db")} == {x.slot: f"new-{x.node_id}" for x in old.running("db")}


@pytest.mark.parametrize("then", ["last host rejoins", "pin", "restore"])
def test_volume_waits_for_last_host_or_user_after_its_host_canceled_restore(then):
    old, node = a_database()
    (second, last), fresh = other_nodes(node), NewCluster()
    fresh.restore(back_up(old))
    fresh.join(old, second)
    start_restore(fresh, node, "manager")
    chosen = fresh.join(old, node)
    fresh.advance_time(600)
    assert fresh.state.find_service_by_name("restore") is None
    assert fresh.nodes_of() == set()
    assert f"swarmctl volume pin data {chosen}" in only_finding(fresh, "db").remedy
    if then == "last host rejoins":
        fresh.join(old, last)
    elif then == "pin":
        pin(fresh, chosen)
    else:
        chosen = "manager"
        complete(fresh, start_restore(fresh, node, chosen))
    fresh.advance_time(60)
    assert [task.node_id for task in fresh.running("db")] == [chosen]


def test_volume_that_is_named_after_new_node_waits_for_no_host():
    _, fresh = restore_older_backup()
    fresh.create_service(with_volume("store", source="backups-manager"))
    fresh.advance_time(30)
    assert (fresh.nodes_of(), fresh.nodes_of("store")) == (set(), {"manager"})
