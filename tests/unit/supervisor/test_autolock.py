"""Tests which unlock keys open a manager's files, and which of its processes receive keys."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from swarmbus.kit.bus.node_key import load_key, save_key
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.supervise import BootstrapOptions, LockReport
from swarmbus.kit.model.security.unlock_key import format_unlock_key
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.raft.shell.keys import DataKeyFile
from swarmbus.supervisor.core.plan import CHILDREN, list_on_demand_processes
from swarmbus.supervisor.shell.autolock import ManagerAutolock
from swarmbus.supervisor.shell.enrollment import NodeEnrollment
from swarmbus.supervisor.shell.layout import Layout
from swarmbus.supervisor.shell.node_facts import NodeFacts
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.pki import Authority
from tests.support.running import run_async

OLD, NEW = b"o" * 32, b"n" * 32


@pytest.mark.parametrize(("node_keys", "store_keys"), [((OLD,), ()), ((), (OLD,)), ((NEW, OLD), (OLD,))])
def test_manager_opens_with_its_unlock_key_and_keeps_it_until_rotation_is_done(
    tmp_path: Path, node_keys: tuple[bytes, ...], store_keys: tuple[bytes, ...]
) -> None:
    layout, me = Layout(tmp_path), Authority().manager()
    facts, bus = NodeFacts(certificates=tmp_path, remote_addr=""), MemoryBus(MemoryNetwork())
    enrollment = NodeEnrollment(tmp_path, bus, ids=SystemIds(), rng=random.Random(1), unlock_keys=tuple)
    lock = ManagerAutolock(facts, enrollment, layout)
    save_key(enrollment.key_file, me.key, node_keys)
    layout.raft_data_key_path.parent.mkdir()
    DataKeyFile(layout.raft_data_key_path, os.urandom, unlock_keys=store_keys).load()
    with pytest.raises(FailedPrecondition, match="not the manager's unlock key"):
        run_async(lock.wait_until_unlocked(Role.MANAGER, format_unlock_key(NEW)))
    assert (lock.is_locked, facts.unlock_keys) == (True, ())
    lock.unlock(OLD)

    facts.set_identity(me)
    lock.apply_new_unlock_key(LockReport(unlock_key=NEW))
    assert load_key(enrollment.key_file, (OLD,)) == load_key(enrollment.key_file, (NEW,)) == me.key
    lock.apply_new_unlock_key(LockReport(unlock_key=NEW, is_done=True))
    with pytest.raises(FailedPrecondition):
        load_key(enrollment.key_file, (OLD,))


def test_processes_receive_only_keys_that_they_need(tmp_path: Path) -> None:
    facts = NodeFacts(certificates=tmp_path, remote_addr="")
    facts.set_identity(Authority().manager())
    facts.set_unlock_key(NEW, drop_older=True)
    facts.bootstrap_settings = BootstrapOptions(unlock_key=NEW)
    names = frozenset((*CHILDREN, *list_on_demand_processes()))
    sent = {name: facts.get_facts_for_child(name, names) for name in names}
    assert {name for name, each in sent.items() if each.unlock_keys} == {"raft"}
    assert {name for name, each in sent.items() if each.founding.unlock_key} == {"ca"}
    assert (sent["alerts"].node_secret, sent["alerts"].identity_serial) == (b"", 0)
