"""Tests the agent's collector and disk measurements, and how the leader forwards ``swarmctl node df``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmbus.agent.core.cleanup import Retention, StorageUsage
from swarmbus.agent.shell import collector
from swarmbus.agent.shell.disk_usage import DiskUsageMonitor, measure_disk_usage
from swarmbus.agent.shell.needed_images import NeededImages
from swarmbus.agent.shell.storage_report import StorageReporter
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import GET_NODE
from swarmbus.kit.messages.needed_images import NeededImageList
from swarmbus.kit.messages.node_storage import (
    MEASURE_NODE,
    PRUNE_NODE,
    REPORT_STORAGE,
    NodeStorage,
    NodeStorageRequest,
    StorageResult,
)
from swarmbus.kit.messages.session import SESSION, SessionRequest
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeCertificate, NodeDescription, NodeStatus
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import create
from tests.support.components.dispatching import Agent, house, wait_for_leader
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.inputs.source_apps import write_files
from tests.support.running import run_async
from tests.support.waiting import eventually

SIZE = 1 << 20


class Storage:
    """An agent's collector and reporter. This object is also their only store, which frees less than it predicts."""

    def __init__(self, directory: Path) -> None:
        self.path, self.used, self.measurements = str(directory / "worker/volumes/images"), 3 * SIZE, 0
        self.cleanups: list[Retention] = []
        self.error: OSError | None = None
        self.needed = NeededImages(SystemClock())
        self.disks = DiskUsageMonitor(lambda: [str(directory)], self.on_checked)
        self.collector = collector.DiskCollector(
            needed=self.needed,
            stores=lambda: {"the store": self},
            task_images=lambda: ["running"],
            stored_images=tuple,
            is_low=self.disks.check_low,
        )
        self.reporter = StorageReporter(directory, SystemClock(), self.disks, self.collector, dict)

    def on_checked(self) -> None:
        self.reporter.on_disks_checked()

    async def measure_storage(self, retention: Retention) -> tuple[StorageUsage, ...]:
        self.measurements += 1
        return (StorageUsage(kind="images", path=self.path, used_bytes=self.used, freeable_bytes=self.used),)

    async def free_storage(self, retention: Retention) -> None:
        if self.error:
            raise self.error
        self.cleanups.append(retention)
        self.used = 2 * SIZE


def set_inodes(monkeypatch: pytest.MonkeyPatch, total: int, free: int) -> None:
    result = os.statvfs_result((SIZE, SIZE, 100, 55, 50, total, free, free, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: result)


def test_prune_reports_measured_result_and_counts_files_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ("worker/volumes/images/blob", "worker/volumes/data/file", "raft/log", "worker/logs/1", "unrelated/file")
    write_files(tmp_path, dict.fromkeys(names, "x" * SIZE))
    (tmp_path / "worker/volumes/data/hard").hardlink_to(tmp_path / names[1])
    (tmp_path / "worker/volumes/data/soft").symlink_to(tmp_path / "unrelated")

    async def scenario() -> None:
        storage = Storage(tmp_path)
        storage.error = OSError("read-only")
        failed = await storage.reporter.prune()
        assert failed.failures == (collector.UNKNOWN_LIST, "cannot free the files of the store: read-only")
        assert failed.freed_bytes == 0
        storage.error = None
        storage.needed.set(NeededImageList())
        result = await storage.reporter.prune()
        assert (result.freed_bytes, result.failures) == (SIZE, ())
        sizes = {each.kind: round(each.used_bytes / SIZE) for each in result.disks[0].categories if each.used_bytes}
        assert sizes == {"images": 2, "volumes": 1, "logs": 1, "cluster_state": 1, "other": 40}

    set_inodes(monkeypatch, 0, 0)
    run_async(scenario())


def test_collector_follows_needed_images_and_low_inodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        storage = Storage(tmp_path)
        async with TaskOwner("agent") as owner:
            owner.spawn("collector", storage.collector.run())
            owner.spawn("reporter", storage.reporter.run())
            await eventually(lambda: storage.disks.latest)
            storage.needed.set(NeededImageList(current=("new",), rollback=("old", "running")))
            await eventually(lambda: len(storage.cleanups) > 1)
            known = Retention(is_known=True, current=frozenset({"new", "running"}), rollback=frozenset({"old"}))
            assert storage.cleanups == [Retention(current=frozenset({"running"})), known]
            assert not storage.measurements, "a node with free space must not scan its files"
            set_inodes(monkeypatch, 1000, 0)
            await storage.disks.check_low()
            await eventually(lambda: storage.cleanups[-1].is_urgent and storage.reporter.list_disks()[0].categories)
            assert storage.disks.full_paths == {str(tmp_path)}

    monkeypatch.setattr(collector, "PAUSE_S", 0.0)
    set_inodes(monkeypatch, 1000, 900)
    run_async(scenario())


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize(
    ("reply", "retained"),
    [(NeededImageList(rollback=("ended",)), True), (NeededImageList(), False), (None, True)],
    ids=["needed", "unneeded", "no reply"],
)
def test_finished_task_image_is_not_freed_by_an_older_list(
    tmp_path: Path, reply: NeededImageList | None, retained: bool, is_urgent: bool
) -> None:
    async def scenario() -> None:
        storage = Storage(tmp_path)
        storage.needed.set(NeededImageList())
        storage.collector.on_task_end("ended")
        async with TaskOwner("agent") as owner:
            cleanup = owner.spawn("cleanup", storage.collector.collect(is_urgent=is_urgent))
            await eventually(storage.needed.report_due.is_set)
            with storage.needed.take_refreshes() as (refresh,):
                storage.collector.on_task_end("later")
                if reply is not None:
                    storage.needed.set(reply)
                    refresh.set_result(True)
            await cleanup
        (retention,) = storage.cleanups
        assert retention.unpacked == {"running", "later", *(["ended"] if retained else [])}

    run_async(scenario())


def test_list_of_needed_images_expires_without_heartbeats() -> None:
    needed = NeededImages(clock := ManualClock())
    needed.set(NeededImageList(), 5.0)
    assert needed.get() is not None
    clock.advance(15)
    assert needed.get() is None


def test_finished_task_with_listed_image_causes_no_request(tmp_path: Path) -> None:
    async def scenario() -> None:
        storage = Storage(tmp_path)
        storage.needed.set(NeededImageList(current=("new",), rollback=("old",)))
        storage.collector.on_task_end("new")
        storage.collector.on_task_end("old")
        await storage.collector.collect(is_urgent=False)
        storage.needed.set(NeededImageList())
        await storage.collector.collect(is_urgent=False)
        assert not storage.needed.report_due.is_set()
        assert [each.unpacked for each in storage.cleanups] == [{"running", "new", "old"}, {"running"}]

    run_async(scenario())


@pytest.mark.parametrize(("total", "free"), [(0, 0), (1000, -1), (2**64 - 1, 0), (1000, 2**64 - 1)])
def test_disk_without_inode_limit_is_not_low(monkeypatch: pytest.MonkeyPatch, total: int, free: int) -> None:
    set_inodes(monkeypatch, total, free)
    (disk,) = measure_disk_usage(["/"])
    assert (disk.inodes, disk.is_low, disk.is_full()) == (0, False, False)


def test_leader_forwards_prune_unless_node_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            certificate = NodeCertificate(public_key=bytes(32), not_after=4e9)
            swarm.write(create(Node(id=NodeId("n1"), certificate=certificate, status=NodeStatus(state=NodeState.DOWN))))
            agent, request, description = (
                Agent(swarm, "n1"),
                NodeStorageRequest(ref="n1"),
                NodeDescription(hostname="a"),
            )
            await swarm.call(GET_NODE, GET_NODE.request(ref="n1"))
            with pytest.raises(FailedPrecondition, match="it is down"):
                await swarm.call(MEASURE_NODE, request)
            registration = SessionRequest(description=description, measures_storage=True)
            async with swarm.connection.open(SESSION, registration, meta=agent.meta) as stream:
                await anext(messages := aiter(stream))
                call = swarm.tasks.spawn("prune", swarm.call(PRUNE_NODE, request))
                while not (questions := (await anext(messages)).storage_questions):
                    pass
                assert questions[0].prunes
                result = StorageResult(question_id=questions[0].question_id, storage=NodeStorage(freed_bytes=7))
                await agent.call(REPORT_STORAGE, result)
                assert await call == NodeStorage(node_id=NodeId("n1"), hostname="a", freed_bytes=7)

    run_async(scenario())
