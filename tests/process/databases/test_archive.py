"""The archiver and restores, with real PostgreSQL, zstd, and restic, and without a cluster."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.features.databases.core.archive_paths import list_restore_patterns
from swarmbus.features.databases.core.remote_copies import CopyTags, parse_copy_tags
from swarmbus.features.databases.programs.archive import uploads
from swarmbus.features.databases.programs.archive.base_backups import compress_tar, unpack_backup
from swarmbus.features.databases.programs.archive.files import Archive
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.task_contract import ARCHIVE_VARIABLE
from swarmbus.features.volume_backups.programs.upload_plans import UploadPlan
from swarmbus.features.volume_backups.records import BackupRun, JobSettings
from tests.support.components.archive_lab import ROWS, Lab
from tests.support.components.database_archiver import DatabaseArchiver
from tests.support.components.database_server import PROGRAM, DatabaseServer, make_task_directory
from tests.support.inputs.task_input import write_input
from tests.support.third_party.database_runtimes import install_runtime
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(300)]


@pytest.fixture
def lab() -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(stack)


def list_files(directory: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in directory.rglob("*")}


def find_segments(archive: Path) -> list[Path]:
    return sorted(
        (path for path in archive.rglob("0*") if len(path.name.removesuffix(".zst")) == 24), key=lambda path: path.name
    )


def overwrite(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"damage" * 10)


def overwrite_content(lab: Lab, path: Path, marker: bytes = b"", offset: int = 0) -> None:
    """Damage the content of a compressed file, but give the file a valid checksum and its earlier size."""
    zstd, size = lab.server.runtime / "bin/zstd", path.stat().st_size
    content = bytearray(subprocess.check_output((zstd, "-dc", path)))
    start = content.index(marker) + offset
    content[start : start + 60] = b"damage" * 10
    packed = subprocess.check_output((zstd, "-6"), input=content)
    padding = max(size - len(packed) - 8, 0)
    path.write_bytes(packed + b"\x50\x2a\x4d\x18" + padding.to_bytes(4, "little") + bytes(padding))  # A skippable frame


def stop_after_compression(archiver: DatabaseArchiver) -> None:
    wait_until(lambda: not find_segments(archiver.volume / "server/streaming"), "compressed segments")
    archiver.stop()


def copy_needed_files(lab: Lab, at: float | None) -> Path:
    copy = lab.copy(lab.archiver.volume)
    needed = {path for pattern in list_restore_patterns(lab.archiver.manifest, at) for path in copy.glob(pattern)}
    for path in list(copy.rglob("*")):
        if path.is_file() and needed.isdisjoint((path, *path.parents)):
            path.unlink()
    return copy


def convert_to_format_1(lab: Lab) -> None:
    script = """
        cd "$1"; "$0" -qdr --rm server/base server/wals
        for each in server/base/*; do mkdir $each/data; tar -xf $each/base.tar -C $each/data; rm $each/base.tar; done
    """
    assert lab.server.run("sh", "-ec", script, lab.server.runtime / "bin/zstd", lab.archiver.volume).returncode == 0
    path = lab.archiver.volume / "archive.json"
    manifest = json.loads(path.read_text()) | {"format": 1}
    manifest.pop("index", None)
    for backup in manifest["backups"]:
        del backup["compressed_bytes"]
    path.write_text(json.dumps(manifest))


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_archive_restores_exact_times_in_either_order(lab: Lab) -> None:
    early = lab.insert("a")
    lab.switch_segments(2)
    lab.archiver.catch_up()
    lab.archiver.stop()
    convert_to_format_1(lab)
    lab.archiver.start()
    middle = lab.insert("b")
    assert lab.archiver.run_program("back-up").startswith(b"took base backup")
    lab.insert("c")
    position = lab.server.run_program("position").decode().strip()
    lab.archiver.run_program("wait-for-archive", position)

    assert lab.restore_rows(at=middle) == ["a", "b"]
    assert (lab.archiver.manifest.format, lab.archiver.manifest.backups[0].compressed_bytes) == (3, 0)
    assert 0 < lab.archiver.manifest.backups[1].compressed_bytes < lab.archiver.manifest.backups[1].size_bytes / 3
    lab.switch_segments(3)
    lab.archiver.catch_up()
    stop_after_compression(lab.archiver)
    partial = copy_needed_files(lab, early)
    lab.archiver.start()
    assert not list(partial.rglob("base.tar.zst"))
    assert len(find_segments(partial)) < len(find_segments(lab.archiver.volume))
    assert lab.restore_rows(partial, at=early) == ["a"]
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


@pytest.mark.slow
@pytest.mark.parametrize("major", [16, 18])
def test_archive_of_idle_database_restores_past_seconds_without_new_segments(major: int) -> None:
    with ExitStack() as stack:
        lab = Lab(stack, major)
        idle_at = lab.insert("a") + 3
        segments = {each.stem for each in find_segments(lab.archiver.volume)}
        wait_until(lambda: lab.archiver.summary.periods[-1].end > idle_at, "heartbeats")

        assert lab.restore_rows(at=idle_at) == ["a"]
        assert {each.stem for each in find_segments(lab.archiver.volume)} == segments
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
    lab.server.query_as_superuser("alter system set max_slot_wal_keep_size = 0; select pg_reload_conf()")
    lab.switch_segments(2)
    in_gap = lab.insert("in-gap")
    # The slot lags behind the archive, so it can be lost while the server still has all the WAL that the archive needs.
    segment = lab.server.query_as_superuser("select pg_walfile_name(pg_current_wal_lsn())")
    lab.switch_segments(int(lab.server.query("select setting from pg_settings where name = 'wal_keep_size'")))
    retained = (
        f"select pg_switch_wal() \\g /dev/null\ncheckpoint; select 1 from pg_ls_waldir() where name = '{segment}'"
    )
    wait_until(lambda: not lab.server.query_as_superuser(retained), "the server has deleted the segment")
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
    stop_after_compression(lab.archiver)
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
    lab.server.query_as_superuser("\\connect app\ncreate extension amcheck with schema public")
    lab.server.query("""
        create function fail_as_superuser(text) returns text immutable language plpgsql as $$ begin
            if session_user <> 'app' then raise 'ran as %', session_user; end if; return $1; end $$;
        create index on orders (fail_as_superuser(name));
        create view pg_class as select fail_as_superuser('') as relname;
        create function verify_heapam(oid) returns text language sql as 'select public.fail_as_superuser(null)';
        create function bt_index_check(index oid, heapallindexed boolean) returns text
            language sql as 'select public.fail_as_superuser(null)';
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
    damaged = lab.archiver.manifest.backups[-1].id
    overwrite_content(lab, lab.archiver.volume / "server/base" / damaged / "base.tar.zst", f"{table}\0".encode(), 8000)
    assert "is damaged" in lab.archiver.fail_program("test-restore")[1]
    assert "checksum mismatch" in lab.archiver.find_warning("restore-test-failed").message
    assert lab.archiver.manifest.damaged_backups == (damaged,)
    overwrite(lab.archiver.volume / "server/base" / damaged / "base.tar.zst", 100_000)
    assert lab.restore_rows() == ["a"], "a real restore uses the older base backup"

    lab.archiver.stop()
    assert lab.archiver.start().wait_for_warning("restore-test-failed")
    assert lab.archiver.summary.tested_at == tested_at
    lab.archiver.run_program("back-up")
    wait_until(lambda: lab.archiver.status.warnings == (), "a test of the new backup", 90)
    assert not (lab.archiver.work_dir / "restore-test").exists()


def test_restore_fails_instead_of_omitting_damaged_or_missing_wal(lab: Lab) -> None:
    early = lab.insert("a")
    lab.switch_segments(1)
    lab.insert("b")
    lab.switch_segments(1)
    late = lab.insert("c")
    lab.archiver.catch_up()
    stop_after_compression(lab.archiver)
    segment = find_segments(lab.archiver.volume)[-1]

    overwrite_content(lab, segment, offset=50)
    assert "but it must reach" in lab.fail_restore()
    assert "could not replay" in lab.fail_restore(at=late)
    overwrite(segment, 50)
    assert "could not replay" in lab.fail_restore()

    segment.unlink()
    for copy in lab.archiver.volume.glob(f"saved/{segment.stem}*"):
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


def test_base_backup_repeats_compressed_bytes_of_unchanged_pages(tmp_path: Path) -> None:
    tools, table = Tools(install_runtime(Engine.POSTGRES, 18)), Random(0).randbytes(8 << 20).hex().encode()

    def compress(day: str, files: dict[str, bytes]) -> bytes:
        tar, path = b"", tmp_path / f"{day}.tar.zst"
        for name, content in files.items():
            (member := tarfile.TarInfo(name)).size = len(content)
            tar += member.tobuf() + content + bytes(-len(content) % 512)
        tar += bytes(1024)
        with path.open("wb") as file:
            assert compress_tar(tools, (tar[:100], b"", tar[100:20_001], tar[20_001:]), file)[0] == len(tar)
        (tmp_path / day).mkdir()
        unpack_backup(tools, path, tmp_path / day)
        assert {each.name: each.read_bytes() for each in (tmp_path / day).iterdir()} == files
        return path.read_bytes()

    first = compress("first", {"small": b"a", "large": table})
    second = compress("second", {"small": b"a" * 9000, "large": bytes(8192) + table[8192:] + bytes(8192)})
    is_repeated = first[len(first) // 5 : -len(first) // 10] in second
    assert is_repeated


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
            compressing = "select count(*) from pg_stat_activity where query ~ '^BASE_BACKUP.*zstd'"
            wait_until(lambda: lab.server.query_as_superuser(compressing) == "1", "compression on the server")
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
    assert [each.name for each in base.rglob("*")] == [last.id, "base.tar.zst"]
    history = lab.archiver.manifest.history
    assert find_segments(lab.archiver.volume)[0].stem == history.format_segment(last.start_lsn // history.segment_bytes)
    assert not lab.archiver.manifest.backup_job.error
    assert lab.restore_rows() == ["a"]


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk needs root")
def test_archiver_frees_full_disk_without_server_but_keeps_last_backup() -> None:
    with ExitStack() as stack:
        lab = Lab(stack)
        archiver = lab.archiver
        for name in "ab":
            lab.insert(name)
            archiver.run_program("back-up")
        stop_after_compression(archiver)
        lab.server.stop()
        _, second, last = archiver.manifest.backups
        disk = make_task_directory(lab.choose_path())
        subprocess.run(("mount", "-t", "tmpfs", "tmpfs", disk), check=True)
        stack.callback(subprocess.run, ("umount", "--lazy", disk), check=True)
        subprocess.run(("cp", "-a", archiver.volume, disk), check=True)
        archiver.volume, archiver.work_dir = disk / archiver.volume.name, make_task_directory(disk / "work")
        subprocess.run(("mount", "-o", f"remount,size={shutil.disk_usage(disk).used}", disk), check=True)
        assert shutil.disk_usage(disk).free == 0
        archiver.configure()

        with Archive(archiver.volume, Tools(lab.server.runtime)).lock_backup(second):
            assert "was deleted early" in archiver.start().wait_for_warning("archive-shortened").message
            assert archiver.manifest.backups == (second, last), "a restore is using the second backup"
        wait_until(lambda: archiver.summary.periods[0].start == last.finished_at, "the next deletion")
        lab.server.start()
        lab.insert("c")
        assert "the archive's disk has less than" in archiver.log
        assert lab.server.query_as_superuser("select count(*) from pg_stat_replication") == "0"

        subprocess.run(("mount", "-o", "remount,size=2g", disk), check=True)
        archiver.catch_up()
        archiver.stop()
        assert os.listdir(archiver.volume / "server/base") == [last.id]
        assert lab.restore_rows() == ["a", "b", "c"]


def test_archive_does_not_grow_while_first_backup_keeps_failing() -> None:
    with DatabaseServer() as server, DatabaseArchiver(server.fill_with_small_data().start()) as archiver:
        (server.data / "unreadable").touch(mode=0)
        archiver.start()
        for _ in range(3):
            assert "unreadable" in archiver.fail_program("back-up")[1]
        assert "unreadable" in archiver.wait_for_warning("backup-failed").message
        useless = {each.stem for each in find_segments(archiver.volume)}
        assert useless

        def is_deleted_by_next_attempt() -> bool:
            archiver.fail_program("back-up")
            return useless.isdisjoint(each.stem for each in find_segments(archiver.volume))

        wait_until(is_deleted_by_next_attempt, "the WAL of the failed attempts is deleted", 60)
        (server.data / "unreadable").unlink()
        archiver.run_program("back-up")
        assert archiver.run_program("test-restore").startswith(b"restored and checked")


def test_archiver_continues_older_copy_of_lost_archive_without_gap(lab: Lab) -> None:
    lab.insert("copied")
    lab.archiver.catch_up()
    lab.archiver.stop()
    copy = lab.choose_path()
    subprocess.run(("cp", "-a", lab.archiver.volume, copy), check=True)
    lab.archiver.start()
    only_in_lost_archive = lab.insert("lost")
    lab.switch_segments(2)
    lab.archiver.catch_up()
    lab.archiver.stop()
    lab.insert("later")
    lab.server.query_as_superuser("checkpoint")  # The slot no longer retains the WAL that follows the copy.
    shutil.rmtree(lab.archiver.volume)
    copy.rename(lab.archiver.volume)

    lab.archiver.start().catch_up()
    assert len(lab.archiver.describe().periods) == 1
    assert lab.restore_rows(at=only_in_lost_archive) == ["copied", "lost"]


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
    tags = CopyTags(engine=Engine.POSTGRES, major_version=18, volume="archive", since=0.0, is_confined=False).format()
    environment = {
        **write_input(lab.archiver.directory / "job.json", settings=JobSettings(tags=tags)),
        "SWARMBUS_RUNTIME_RESTIC": str(lab.server.runtime),
    }
    tags += uploads.plan_upload(lab.archiver.volume, environment).tags
    assert parse_copy_tags(tags).list_periods()[0].start == lab.archiver.manifest.backups[0].finished_at
    patterns = list_restore_patterns(lab.archiver.manifest, None)
    # The base backup finishes segments and moves them, while restic reads.
    with lab.archiver.spawn(*PROGRAM, "back-up") as backup:
        run_restic("backup", lab.archiver.volume)
        backup.communicate()
    target = make_task_directory(lab.choose_path())
    run_restic("restore", f"latest:{lab.archiver.volume}", "--target", target, *(f"--include=/{x}" for x in patterns))
    assert lab.restore_rows(target, reaches_lsn=position) == ["a"]

    # This is what restic stores if the unfinished segment is renamed after restic has listed it.
    lab.insert("b")
    position = lab.archiver.catch_up()
    lab.archiver.catch_up()
    lab.archiver.stop()
    (unfinished,) = lab.archiver.volume.glob("server/streaming/*.partial")
    unfinished.unlink()
    assert lab.restore_rows(reaches_lsn=position) == ["a", "b"]


def test_fingerprint_ignores_heartbeats_but_no_commit(lab: Lab) -> None:
    tags = CopyTags(engine=Engine.POSTGRES, major_version=18, volume="archive", since=0.0, is_confined=False).format()

    def plan_upload() -> UploadPlan:
        settings = JobSettings(tags=tags, run=BackupRun(upload="1"))
        return uploads.plan_upload(
            lab.archiver.volume, write_input(lab.archiver.directory / "job.json", settings=settings)
        )

    def wait_for_plan(*, is_idle: bool = True) -> UploadPlan:
        now = float(lab.server.query("select extract(epoch from now())"))
        return wait_until(lambda: (x := plan_upload()).as_of > now and bool(x.fingerprint) == is_idle and x, "the plan")

    # Analyzing a table is a commit.
    lab.server.query_as_superuser("alter system set autovacuum = off; select pg_reload_conf()")
    lab.server.query("create sequence numbers")
    first = wait_for_plan()
    lab.server.query_as_superuser("checkpoint")
    assert wait_for_plan().fingerprint == first.fingerprint
    lab.server.query("select nextval('numbers')")
    second = wait_for_plan()
    # This commit takes no new transaction ID.
    with lab.server.spawn(*PROGRAM, "sql", "-qAt", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as session:
        session.stdin.write(b"begin; insert into orders values ('a') returning name;\n")
        session.stdin.flush()
        assert session.stdout.readline() == b"a\n"
        wait_for_plan(is_idle=False)
        session.communicate(b"commit;\n")
    third = wait_for_plan()
    assert len({first.fingerprint, second.fingerprint, third.fingerprint}) == 3
    assert lab.restore_rows(at=parse_copy_tags([*tags, *third.tags]).list_periods()[-1].end) == ["a"]
    lab.server.stop()
    wait_until(lambda: plan_upload().fingerprint is None, "the end of the session")


def test_describe_archive_rejects_unknown_directories() -> None:
    with DatabaseServer() as task:
        task.variables[ARCHIVE_VARIABLE] = str(task.volume)
        assert "is not a database's archive" in task.fail_program("describe-archive")[1]
        for text, expected in (('{"format": 4}', "needs a later version"), ("{", "is damaged")):
            (task.volume / "archive.json").write_text(text)
            (task.volume / "archive.json").chmod(0o644)
            assert expected in task.fail_program("describe-archive")[1]
