"""The archiver and restores across failovers, with real standbys that are promoted by hand."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import parse_lsn
from swarmbus.features.databases.records import ARCHIVE_SLOT, ArchiveOrigin
from swarmbus.features.databases.task_contract import SOURCE_VARIABLE
from tests.support.components.archive_lab import ROWS, Forwarder, Lab, Member, ReplicatedLab
from tests.support.components.database_archiver import DatabaseArchiver
from tests.support.components.database_members import DatabaseMembers
from tests.support.components.database_server import PROGRAM, DatabaseServer, make_task_directory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(400)]
TIMELINE = "select timeline_id from pg_control_checkpoint()"


@pytest.fixture
def lab() -> Iterator[ReplicatedLab]:
    with ExitStack() as stack:
        yield ReplicatedLab(stack)


def check_restore_is_single_server(lab: Lab, rows: str) -> None:
    with lab.restore() as restored:
        assert restored.query(ROWS) == rows
        settings = "select pg_is_in_recovery(); show synchronous_standby_names; show primary_conninfo"
        assert restored.query_as_superuser(settings) == "f"
        assert not (restored.data / "patroni.dynamic.json").exists()


def test_archive_restores_times_before_between_and_after_failovers(lab: ReplicatedLab) -> None:
    b, c, d = lab.add_standby("b"), lab.add_standby("c"), lab.add_standby("d", has_slot=False)
    lab.server.run("touch", lab.primary.data / "patroni.dynamic.json")
    lab.archiver.start().run_program("back-up")
    before = lab.primary.insert("1")
    lab.primary.insert("2")
    lab.catch_up()
    assert not lab.archiver.manifest.history.ancestors

    # Both timelines end in the same unfinished segment. No command requests the last row.
    lab.primary.stop()
    lab.fail_over(b, c, d)
    between = b.insert("3")
    lab.wait_for_time(b.insert("4"))
    lab.archiver.kill()
    assert lab.archiver.manifest.history.ancestors
    check_restore_is_single_server(lab, "1 2 3 4")

    # The archiver misses two failovers, and the last primary has no slot.
    b.switch_segments(2)
    b.insert("5")
    b.stop()
    lab.fail_over(c, d)
    missed = c.insert("6")
    c.insert("7")
    lab.fail_over(d)
    lab.add_standby("e")
    d.insert("8")
    lab.archiver.start()
    position = lab.catch_up()

    assert len(lab.archiver.describe().periods) == 1
    assert lab.restore_rows(at=between) == list("123")
    assert lab.restore_rows(at=missed) == list("123456")
    assert lab.restore_rows(reaches_lsn=position) == list("12345678")
    with lab.restore(at=before) as fork, DatabaseArchiver(fork) as archiver:
        assert fork.query_as_superuser(TIMELINE) == "5"
        archiver.start().catch_up()
        assert not archiver.manifest.history.ancestors
        assert lab.restore_rows(archiver.volume) == ["1"]
    lab.archiver.run_program("test-restore")
    assert lab.archiver.status.warnings == ()
    check_return_to_single_server(lab)


def check_return_to_single_server(lab: ReplicatedLab) -> None:
    """The database keeps its archive, in which the earlier timelines expire."""
    lab.archiver.stop()
    lab.primary.stop()
    shutil.rmtree(lab.server.data)
    lab.primary.data.rename(lab.server.data)
    lab.address.target = lab.server.start().port
    lab.insert("9")
    lab.archiver.configure(port=lab.address.port, history_days=0)
    lab.archiver.start().run_program("back-up")
    wait_until(lambda: len(lab.archiver.manifest.backups) == 1, "the retention policy")
    assert {path.name[:8] for path in lab.archiver.volume.rglob("0*") if len(path.stem) == 24} == {"00000004"}
    assert lab.restore_rows() == list("123456789")


def test_archive_abandons_unacknowledged_wal_and_its_backups(lab: ReplicatedLab) -> None:
    a, b, c = lab.primary, lab.add_standby("b"), lab.add_standby("c")
    lab.archiver.start()
    a.insert("kept")
    lab.catch_up()
    backups = lab.archiver.manifest.backups
    c.follow(None)
    a.insert("kept-too")
    b.follow(None)

    a.insert("lost", is_acknowledged=False)
    a.switch_segments(3)
    position = a.query("select pg_current_wal_lsn()")
    with (
        lab.archiver.spawn(*PROGRAM, "wait-for-archive", position) as waiter,
        lab.archiver.spawn(*PROGRAM, "back-up") as backup,
    ):
        try:
            wait_until(lambda: lab.archiver.manifest.backups != backups, "a backup of unacknowledged WAL")
            lost_at = lab.archiver.manifest.backups[-1].finished_at
            lab.wait_for_time(lost_at)
            assert (waiter.poll(), backup.poll()) == (None, None)
            assert a.query("select count(*) from pg_stat_activity where wait_event = 'SyncRep'") == "0"
            abandoned = lab.archiver.manifest.backups[-1]
            old_manifest = (lab.archiver.volume / "archive.json").read_bytes()

            lab.fail_over(b, c)
            assert b"has not reached WAL position" in waiter.communicate()[1]
            assert backup.communicate()[0].startswith(b"took base backup")
        finally:
            waiter.kill()
            backup.kill()
    assert abandoned not in lab.archiver.manifest.backups

    # The new timeline passes the end of the old one.
    b.switch_segments(5)
    b.insert("new")
    assert parse_lsn(lab.catch_up()) > abandoned.end_lsn
    assert len(lab.archiver.describe().periods) == 1
    assert lab.restore_rows(at=lost_at) == ["kept", "kept-too"]
    lab.archiver.stop()

    repository, snapshot = (make_task_directory(lab.choose_path()) for _ in range(2))
    for arguments in (
        ("init",),
        ("backup", lab.archiver.volume),
        ("restore", f"latest:{lab.archiver.volume}", "--target", snapshot),
    ):
        command = (lab.server.runtime / "bin/restic", "--no-cache", "--repo", repository, *arguments)
        assert lab.server.run(*command, variables={"RESTIC_PASSWORD": "key"}).returncode == 0
    assert lab.restore_rows(snapshot) == ["kept", "kept-too", "new"]
    # This is what restic stores if it reads the manifest before the failover, and the other files after it.
    (snapshot / "archive.json").write_bytes(old_manifest)
    assert lab.restore_rows(snapshot)[:2] == ["kept", "kept-too"]


def test_archive_replaces_abandoned_timeline_whose_number_is_reused(lab: ReplicatedLab) -> None:
    b, c, d = lab.add_standby("b"), lab.add_standby("c"), lab.add_standby("d")
    lab.archiver.start()
    lab.primary.insert("kept")
    lab.catch_up()
    lab.primary.stop()
    lab.fail_over(b)
    b.insert("lost", is_acknowledged=False)
    b.switch_segments(2)
    lost_at = b.insert("lost-too", is_acknowledged=False)
    lab.wait_for_time(lost_at)
    history = lab.archiver.manifest.history

    # The second timeline 2 is longer than the first when the archiver sees it, and starts at the same position.
    lab.archiver.stop()
    lab.fail_over(c, d)
    c.insert("new")
    c.switch_segments(3)
    lab.archiver.start()
    lab.catch_up()
    assert lab.archiver.manifest.history == history
    assert lab.restore_rows() == ["kept", "new"]
    assert lab.restore_rows(at=lost_at) == ["kept"]

    # Timeline 3 is abandoned too, because the previous primary returns.
    c.stop()
    lab.fail_over(d)
    lab.wait_for_time(d.insert("lost-again", is_acknowledged=False))
    d.crash()
    lab.primary, lab.address.target = c.start(), c.port
    lab.add_standby("e")
    c.insert("returned")
    with lab.restore(reaches_lsn=lab.catch_up()) as restored:
        assert restored.query(ROWS) == "kept new returned"
        assert restored.query_as_superuser(TIMELINE) == "4"


def test_archiver_resumes_after_failover_during_backup_and_after_gap(lab: ReplicatedLab) -> None:
    b, c = lab.add_standby("b"), lab.add_standby("c", has_slot=False)
    lab.archiver.start()
    before = lab.primary.insert("before")
    lab.catch_up()
    backups = lab.archiver.manifest.backups

    # A stopped checkpointer holds the backup at its start.
    checkpointer = int(lab.primary.query("select pid from pg_stat_activity where backend_type = 'checkpointer'"))
    copying = "select count(*) from pg_stat_progress_basebackup"
    os.kill(checkpointer, signal.SIGSTOP)
    try:
        with lab.archiver.spawn(*PROGRAM, "back-up") as request:
            wait_until(lambda: lab.primary.query(copying) == "1", "a running backup")
            lab.address.target = b.port
            assert b"the base backup failed" in request.communicate()[1]
    finally:
        os.kill(checkpointer, signal.SIGCONT)
    lab.archiver.stop()
    assert lab.archiver.manifest.backups == backups

    lab.primary.stop()
    lab.fail_over(b, c)
    b.switch_segments(2)
    in_gap = b.insert("in-gap")
    lab.fail_over(c)
    c.configure("wal_keep_size", "0")
    c.switch_segments(1)
    c.query("checkpoint")
    lab.add_standby("d")
    lab.archiver.start()
    c.insert("later")
    lab.catch_up()

    assert "the server deleted WAL" in lab.archiver.wait_for_warning("archive-gap").message
    assert lab.restore_rows(at=before) == ["before"]
    assert "is in a gap" in lab.fail_restore(at=in_gap)
    assert lab.restore_rows() == ["before", "in-gap", "later"]


def test_archiver_neither_confirms_commits_nor_follows_stale_member(lab: ReplicatedLab) -> None:
    a, _, stale = lab.primary, lab.add_standby("b"), lab.add_standby("c")
    stale.follow(None)
    lab.archiver.start()
    a.insert("acknowledged")
    lab.catch_up()

    a.configure("synchronous_standby_names", "*")
    wait_until(lambda: "must not match the archiver" in lab.archiver.log, "the guard")
    active = f"select active from pg_replication_slots where slot_name = '{ARCHIVE_SLOT}'"
    wait_until(lambda: a.query(active) == "f", "the end of the stream")

    lab.fail_over(stale)
    assert "commits that were acknowledged" in lab.archiver.wait_for_warning("archive-mismatch").message
    assert lab.restore_rows() == ["acknowledged"]


def test_archiver_follows_single_server_to_new_timeline_only_after_it_was_member() -> None:
    with ExitStack() as stack:
        lab = Lab(stack)
        lab.insert("a")
        lab.archiver.catch_up()
        lab.server.stop()
        lab.archiver.stop()
        (lab.server.data / "standby.signal").touch()
        promoted = Member(stack, lab.server, "a", lab.server.data).start()
        promoted.query("select pg_promote()")
        promoted.stop()

        lab.server.start()
        assert "restored to timeline 2" in lab.archiver.start().wait_for_warning("archive-mismatch").message
        assert not lab.archiver.manifest.history.ancestors

        lab.server.stop()
        lab.server.settings = replace(lab.server.settings, former_generation="first")
        lab.server.start()
        lab.insert("b")
        wait_until(lambda: not lab.archiver.find_warning("archive-mismatch"), "the former member")
        lab.archiver.catch_up()
        assert lab.restore_rows() == ["a", "b"]


@pytest.mark.slow
def test_archive_of_patroni_members_has_every_row_after_failover() -> None:
    with ExitStack() as stack:
        members = stack.enter_context(DatabaseMembers()).create()
        primary, *_ = members.settle()
        address = Forwarder(stack, primary.port)
        archiver = stack.enter_context(DatabaseArchiver(primary))
        archiver.configure(port=address.port)
        primary.query("create table orders (name text primary key); insert into orders values ('a')")
        archiver.start().catch_up()
        assert archiver.manifest.is_replicated

        primary.query("insert into orders values ('b')")
        primary.kill()
        members.state.remove_task(primary.task_id)
        archiver.server, _ = members.settle()
        address.target = archiver.server.port
        archiver.server.query("insert into orders values ('c')")
        position = archiver.catch_up()

        assert len(archiver.describe().periods) == 1
        with DatabaseServer() as restored:
            restored.variables[SOURCE_VARIABLE] = str(archiver.volume)
            restored.start(ArchiveOrigin(archive_volume="archive", reaches_lsn=position))
            assert restored.query(f"insert into orders values ('d'); {ROWS}") == "a b c d"
