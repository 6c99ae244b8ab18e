"""The archiver and restores, with real PostgreSQL, Barman, and restic, and without a cluster."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.features.databases.task_contract import ARCHIVE_VARIABLE
from tests.support.components.archive_lab import ROWS, Lab
from tests.support.components.database_archiver import DatabaseArchiver
from tests.support.components.database_server import PROGRAM, DatabaseServer, make_task_directory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


@pytest.fixture
def lab() -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(stack)


def list_files(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}


def find_segments(archive: Path) -> list[Path]:
    return sorted((path for path in archive.rglob("0*") if len(path.name) == 24), key=lambda path: path.name)


def overwrite(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"damage" * 10)


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_archive_restores_exact_times_in_either_order(lab: Lab) -> None:
    early = lab.insert("a")
    lab.switch_segments(2)
    middle = lab.insert("b")
    assert lab.archiver.run_program("back-up").startswith(b"took base backup")
    lab.insert("c")
    position = lab.archiver.catch_up()

    assert lab.restore_rows(at=middle) == ["a", "b"]
    assert lab.restore_rows(at=early) == ["a"]
    with lab.restore(reaches_lsn=position) as fork:
        assert fork.query(ROWS) == "a b c"
        # A restored server has a new timeline, and an archive of its own.
        with DatabaseArchiver(fork) as archiver:
            archiver.start()
            fork.query("insert into orders values ('fork')")
            archiver.catch_up()
            assert lab.restore_rows(archiver.volume) == ["a", "b", "c", "fork"]

    (period,) = lab.archiver.describe().periods
    assert "is not in the archive; the archive can restore 2" in lab.fail_restore(at=period.start - 1)
    assert "is not in the archive" in lab.fail_restore(at=period.end + 3600)
    assert "cannot restore WAL position FF/0" in lab.fail_restore(reaches_lsn="FF/0")
    assert "has not reached WAL position FF/0" in lab.archiver.fail_program("wait-for-archive", "FF/0")[1]
    assert "must have the form" in lab.archiver.fail_program("wait-for-archive", "soon")[1]
    assert "another archiver is writing" in lab.archiver.fail_program("archive")[1]


@pytest.mark.parametrize("major", [16, 18])
def test_archive_of_idle_database_restores_past_seconds_without_new_segments(major: int) -> None:
    with ExitStack() as stack:
        lab = Lab(stack, major)
        idle_at = lab.insert("a") + 3
        segments = find_segments(lab.archiver.volume)
        wait_until(lambda: lab.archiver.summary.periods[-1].end > idle_at, "heartbeats")

        assert lab.restore_rows(at=idle_at) == ["a"]
        assert find_segments(lab.archiver.volume) == segments
        assert lab.archiver.run_program("test-restore").startswith(b"restored and checked")
        assert lab.archiver.status.warnings == ()


def test_archive_restores_unfinished_segment_after_every_process_is_killed(lab: Lab) -> None:
    lab.insert("before-crash")
    lab.server.kill()
    lab.server.start()
    last = lab.insert("last")
    # No command requests this commit. It arrives through the stream alone, which no commit waits for.
    wait_until(lambda: lab.archiver.describe().periods[-1].end > last, "the stream")
    assert lab.server.query_as_superuser("select distinct sync_state from pg_stat_replication") == "async"
    lab.server.kill()
    children = find_descendant_pids(lab.archiver.process.pid)
    lab.archiver.process.kill()
    lab.archiver.process.wait()
    wait_until(lambda: not any(map(is_running, children)), "the exit of the archiver's children")

    moved = lab.copy(lab.archiver.volume)
    shutil.rmtree(lab.archiver.volume)
    lab.server.run("chmod", "-R", "a-w", moved)
    files = list_files(moved)
    (period,) = lab.archiver.describe(moved).periods
    assert lab.restore_rows(moved) == ["before-crash", "last"]
    assert lab.restore_rows(moved, at=period.end) == ["before-crash", "last"]
    assert lab.restore_rows(moved, at=period.start) == []
    assert list_files(moved) == files
    lab.server.run("chmod", "-R", "u+w", moved)


def test_archiver_resumes_after_gap_and_keeps_earlier_history(lab: Lab) -> None:
    before = lab.insert("before")
    lab.archiver.catch_up()
    lab.archiver.stop()
    lab.server.query_as_superuser("alter system set wal_keep_size = 0")
    lab.server.query_as_superuser("alter system set max_slot_wal_keep_size = 0; select pg_reload_conf()")
    lab.switch_segments(2)
    in_gap = lab.insert("in-gap")
    lost = "select pg_switch_wal() \\g /dev/null\ncheckpoint; select wal_status from pg_replication_slots"
    wait_until(lambda: lab.server.query_as_superuser(lost) == "lost", "the WAL limit")
    lab.server.query_as_superuser("alter system reset all; select pg_reload_conf()")

    lab.archiver.start().catch_up()
    lab.insert("later")
    lab.archiver.catch_up()

    assert "the server deleted WAL" in lab.archiver.wait_for_warning("archive-gap").message
    first, second = lab.archiver.describe().periods
    assert before <= first.end < in_gap < second.start
    assert lab.restore_rows(at=before) == ["before"]
    assert "is in a gap" in lab.fail_restore(at=in_gap)
    assert lab.restore_rows() == ["before", "in-gap", "later"]

    # A slot that is dropped while the server still has the WAL leaves no gap.
    lab.archiver.stop()
    dropped = "select count(pg_drop_replication_slot(slot_name)) from pg_replication_slots where not active"
    wait_until(lambda: lab.server.query_as_superuser(dropped) == "1", "the idle slot")
    lab.archiver.start().catch_up()
    assert len(lab.archiver.describe().periods) == 2


def test_archiver_rejects_other_and_rewound_data(lab: Lab) -> None:
    lab.archiver.stop()
    lab.server.stop()
    old_data = lab.copy(lab.server.data)
    lab.server.start()
    lab.insert("archived")
    lab.archiver.start().catch_up()
    lab.archiver.stop()
    lab.server.stop()
    wal = list_files(lab.archiver.volume / "server")

    # The rewound server is ahead of the archive, so only the content of its WAL differs.
    current_data = lab.server.data.rename(old_data.with_name("current"))
    old_data.rename(lab.server.data)
    lab.server.start()
    lab.insert("other")
    lab.switch_segments(2)
    assert "was rewound" in lab.archiver.start().wait_for_warning("archive-mismatch").message
    assert "backups are stopped" in lab.archiver.fail_program("back-up")[1]
    assert "backups are stopped" in lab.archiver.fail_program("wait-for-archive", "0/1")[1]
    lab.archiver.stop()

    lab.server.stop()
    shutil.rmtree(lab.server.data)
    lab.server.create()
    assert "system identifier" in lab.archiver.start().wait_for_warning("archive-mismatch").message
    assert list_files(lab.archiver.volume / "server") == wal

    lab.server.stop()
    shutil.rmtree(lab.server.data)
    current_data.rename(lab.server.data)
    lab.server.start()
    lab.insert("resumed")
    wait_until(lambda: not lab.archiver.find_warning("archive-mismatch"), "the right data")
    lab.archiver.catch_up()
    assert lab.restore_rows() == ["archived", "resumed"]


def test_restore_test_runs_no_application_code_and_reports_damage(lab: Lab) -> None:
    lab.server.query("""
        create function fail_as_superuser(text) returns text immutable language plpgsql as $$ begin
            if session_user <> 'app' then raise 'ran as %', session_user; end if; return $1; end $$;
        create index on orders (fail_as_superuser(name));
        create view pg_class as select fail_as_superuser('') as relname;
        create function verify_heapam(oid) returns text language sql as 'select public.fail_as_superuser(null)';
        insert into orders values ('a');
        alter database app set search_path = public, pg_catalog;
        alter database app set role = app;
        alter database app set default_transaction_read_only = on;
    """)
    lab.archiver.run_program("test-restore")
    tested_at = lab.archiver.summary.tested_at
    assert tested_at is not None

    lab.archiver.run_program("back-up")
    table = lab.server.query("select pg_relation_filepath('orders')")
    overwrite(lab.archiver.volume / "server/base" / lab.archiver.manifest.backups[-1].id / "data" / table, 8000)
    assert "is damaged" in lab.archiver.fail_program("test-restore")[1]
    assert "checksum mismatch" in lab.archiver.find_warning("restore-test-failed").message
    assert lab.restore_rows() == ["a"], "a real restore uses the older base backup"

    lab.archiver.stop()
    assert lab.archiver.start().wait_for_warning("restore-test-failed")
    assert lab.archiver.summary.tested_at == tested_at
    lab.archiver.run_program("back-up")
    lab.archiver.run_program("test-restore")
    assert lab.archiver.status.warnings == ()
    assert not (lab.archiver.work_dir / "restore-test").exists()


def test_restore_fails_instead_of_omitting_damaged_or_missing_wal(lab: Lab) -> None:
    early = lab.insert("a")
    lab.switch_segments(1)
    lab.insert("b")
    lab.switch_segments(1)
    late = lab.insert("c")
    lab.archiver.catch_up()
    lab.archiver.stop()
    segment = find_segments(lab.archiver.volume)[-1]

    overwrite(segment, 50)
    assert "but it must reach" in lab.fail_restore()
    assert "could not replay" in lab.fail_restore(at=late)

    segment.unlink()
    for copy in lab.archiver.volume.glob(f"saved/{segment.name}*"):
        copy.unlink()
    (period,) = lab.archiver.describe().periods
    assert period.end < late
    assert "WAL is missing; choose a time" in lab.fail_restore()
    assert lab.restore_rows(at=period.end) == ["a"]
    assert period.start <= early

    lab.archiver.start().catch_up()
    assert "WAL files are missing" in lab.archiver.wait_for_warning("archive-gap").message
    lab.archiver.stop()

    backups = list_files(lab.archiver.volume / "server/base")
    (lab.archiver.volume / "archive.json").unlink()
    assert "it has no archive.json" in lab.archiver.fail_program("archive")[1]
    assert list_files(lab.archiver.volume / "server/base") == backups


def test_archiver_removes_failed_backups_and_expired_history(lab: Lab) -> None:
    base = lab.archiver.volume / "server/base"
    (first,) = lab.archiver.manifest.backups
    unreadable = lab.server.data / "unreadable"
    unreadable.touch(mode=0)
    assert "the base backup failed" in lab.archiver.fail_program("back-up")[1]
    assert lab.archiver.manifest.backup_job.error
    unreadable.unlink()

    # A stopped checkpointer holds the next backup at its start.
    checkpointer = int(lab.server.query_as_superuser("select pid from pg_stat_activity where backend_type ~ 'checkp'"))
    os.kill(checkpointer, signal.SIGSTOP)
    try:
        with lab.archiver.spawn(*PROGRAM, "back-up") as request:
            wait_until(lambda: len(os.listdir(base)) > len(lab.archiver.manifest.backups), "an unfinished backup")
            lab.archiver.kill()
            request.communicate()
        assert request.returncode == 1
    finally:
        os.kill(checkpointer, signal.SIGCONT)

    lab.insert("a")
    lab.archiver.configure(history_days=0)
    lab.archiver.start().run_program("back-up")
    wait_until(lambda: len(lab.archiver.manifest.backups) == 1, "the retention policy")
    (last,) = lab.archiver.manifest.backups
    assert last != first
    assert os.listdir(base) == [last.id]
    assert find_segments(lab.archiver.volume)[0].name == lab.archiver.manifest.history.format_segment(
        last.start_lsn >> 24
    )
    assert not lab.archiver.manifest.backup_job.error
    assert lab.restore_rows() == ["a"]


def test_archive_does_not_grow_while_first_backup_keeps_failing() -> None:
    with DatabaseServer() as server, DatabaseArchiver(server.create()) as archiver:
        (server.data / "unreadable").touch(mode=0)
        archiver.start()
        for _ in range(3):
            assert "unreadable" in archiver.fail_program("back-up")[1]
        assert "unreadable" in archiver.wait_for_warning("backup-failed").message
        useless = {each.name for each in find_segments(archiver.volume)}
        assert useless

        def is_deleted_by_next_attempt() -> bool:
            archiver.fail_program("back-up")
            return useless.isdisjoint(each.name for each in find_segments(archiver.volume))

        wait_until(is_deleted_by_next_attempt, "the WAL of the failed attempts is deleted", 60)
        (server.data / "unreadable").unlink()
        archiver.run_program("back-up")
        assert archiver.run_program("test-restore").startswith(b"restored and checked")


def test_restic_snapshots_of_live_archive_are_restorable(lab: Lab) -> None:
    repository = make_task_directory(lab.choose_path())

    def run_restic(*arguments: str | Path) -> None:
        command = (lab.server.runtime / "bin/restic", "--no-cache", "--repo", repository, *arguments)
        result = lab.server.run(*command, variables={"RESTIC_PASSWORD": "key"})
        assert result.returncode in {0, 3}, result.stderr.decode()  # 3 means that a file was moved meanwhile.

    run_restic("init")
    lab.insert("a")
    position = lab.archiver.catch_up()
    lab.archiver.catch_up()  # The saved copy ends before the last commit.
    # The base backup finishes segments and moves them, while restic reads.
    with lab.archiver.spawn(*PROGRAM, "back-up") as backup:
        run_restic("backup", lab.archiver.volume)
        backup.communicate()
    target = make_task_directory(lab.choose_path())
    run_restic("restore", f"latest:{lab.archiver.volume}", "--target", target)
    assert lab.restore_rows(target, reaches_lsn=position) == ["a"]

    # This is what restic stores if the unfinished segment is renamed after restic has listed it.
    lab.insert("b")
    position = lab.archiver.catch_up()
    lab.archiver.catch_up()
    lab.archiver.stop()
    (unfinished,) = lab.archiver.volume.glob("server/streaming/*.partial")
    unfinished.unlink()
    assert lab.restore_rows(reaches_lsn=position) == ["a", "b"]


def test_describe_archive_rejects_unknown_directories() -> None:
    with DatabaseServer() as task:
        task.variables[ARCHIVE_VARIABLE] = str(task.volume)
        assert "is not a database's archive" in task.fail_program("describe-archive")[1]
        for text, expected in (('{"format": 4}', "needs a later version"), ("{", "is damaged")):
            (task.volume / "archive.json").write_text(text)
            (task.volume / "archive.json").chmod(0o644)
            assert expected in task.fail_program("describe-archive")[1]
