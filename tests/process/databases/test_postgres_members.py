"""The members of a highly available database, with the real Patroni and PostgreSQL, and without a cluster."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.logins import hash_password
from swarmbus.features.databases.core.member_names import ANY_MEMBER, MARKER_FILE, UNUSABLE_FILE
from swarmbus.features.databases.core.task_output import parse_connections
from swarmbus.features.databases.programs.member.processes import find_postgres_processes
from swarmbus.features.databases.records import Access, EmptyOrigin, Role
from swarmbus.features.databases.task_contract import (
    APP_PASSWORD_FILE,
    CRASHES_FACT,
    MEMBER_PASSWORD_FILE,
)
from tests.support.components.database_members import DatabaseMembers, Member
from tests.support.components.database_server import APP_PASSWORD, ARCHIVER_PASSWORD
from tests.support.hosts import small_disk
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def shared() -> Iterator[DatabaseMembers]:
    with DatabaseMembers() as members:
        members.create().settle()[0].query("create table notes (text text)")
        yield members


@pytest.fixture
def members(shared: DatabaseMembers) -> DatabaseMembers:
    shared.state.cut_off.clear()
    for each in shared.all:
        if not each.is_running:
            each.launch()
    return shared


def is_writable(member: Member) -> bool:
    return member.connect("select pg_is_in_recovery()").stdout.strip() == b"f"


def test_programs_run_only_on_primary_and_switch_over(members: DatabaseMembers) -> None:
    primary, standby, target = members.settle()
    primary.write("before the switchover")
    assert primary.run_program("position").strip()
    assert parse_connections(primary.facts["connections"]) != (None, None)
    for program in ("sql", "position", "export", "import", "switch-over"):
        assert "is not the primary" in standby.fail_program(program)[1]
    assert "the slot must be 1 to 3" in primary.fail_program("switch-over", "4")[1]
    password, roles = "n" * 51, {"analyst": Role(access=Access.READ)}
    for each in members.all:
        each.configure(password, next_password_hash=hash_password(password), roles=roles, settings={"work_mem": "9MB"})
    reader = {"user": "analyst", "password": primary.run_program("password", "analyst").decode().strip()}
    assert primary.run_program("switch-over", str(target.slot)) == b"%d\n" % target.slot
    assert target.has_row("before the switchover")
    assert members.settle()[0] is target
    for login in (reader, {"user": "app_2", "password": password}):
        assert target.query("select current_setting('work_mem') from notes limit 1", **login) == "9MB"
    assert target.run_program("sql", "-Atc", "select user") == b"app\n"
    for each in members.all:
        each.configure()
        assert each.query("select count(*) from pg_replication_slots where slot_name = 'archiver'") == "1"
        assert each.query("select 1", database="dbname=app sslmode=require") == "1"
        assert b"FATAL" in each.connect("select 1", "postgres", APP_PASSWORD, "postgres").stderr


def test_commit_waits_for_member_when_only_archiver_streams(members: DatabaseMembers) -> None:
    primary, *standbys = members.settle()
    for each in standbys:
        each.stop()
    members.wait_for(lambda: primary.query("show synchronous_standby_names") == ANY_MEMBER, "no named standby")
    target = ("-h", "127.0.0.1", "-p", str(primary.port))
    receive = (primary.runtime / "bin/pg_receivewal", *target, "-U", "archiver", "--synchronous", "-D", ".")
    insert = (primary.runtime / "bin/psql", *target, "-U", "app", "-c", "insert into notes values ('blocked')")
    with (
        primary.spawn(*receive, variables={"PGPASSWORD": ARCHIVER_PASSWORD}) as archiver,
        primary.spawn(*insert, variables={"PGPASSWORD": APP_PASSWORD}) as writer,
    ):
        try:
            query = (
                "select sync_state from pg_stat_replication where flush_lsn >= pg_current_wal_flush_lsn() "
                "and exists (select from pg_stat_activity where wait_event = 'SyncRep')"
            )
            members.wait_for(lambda: primary.query_as_superuser(query) == "async", "a commit that the archiver has")
            assert writer.poll() is None
            standbys[0].launch()
            members.wait_for(lambda: writer.poll() == 0, "the commit")
        finally:
            archiver.kill()
            writer.kill()


def test_stopping_primary_hands_over_when_archiver_is_frozen(members: DatabaseMembers) -> None:
    primary, *_ = members.settle()
    primary.query_as_superuser("alter system set wal_sender_timeout = 0; select pg_reload_conf()")
    target = ("-h", "127.0.0.1", "-p", str(primary.port), "-U", "archiver")
    receive = (primary.runtime / "bin/pg_receivewal", *target, "-D", primary.work_dir / "database-run")
    with primary.spawn(*receive, variables={"PGPASSWORD": ARCHIVER_PASSWORD}) as archiver:
        try:
            query = "select state from pg_stat_replication where usename = 'archiver'"
            members.wait_for(lambda: primary.query_as_superuser(query) == "streaming", "the archiver")
            archiver.send_signal(signal.SIGSTOP)
            primary.query("select pg_logical_emit_message(true, '', repeat('x', 20 << 20))")
            primary.stop()
        finally:
            archiver.kill()
    (primary.data / "postgresql.auto.conf").write_text("")
    assert "Timeout during postmaster stop" not in primary.log
    members.settle()[0].write("after the handover")


def test_primary_serves_without_managers_until_standby_is_unreachable(members: DatabaseMembers) -> None:
    primary, standby, _ = members.settle()
    started_at = primary.query("select pg_postmaster_start_time()")
    members.state.cut_off |= {1, 2, 3}
    members.wait_for(lambda: members.state.is_expired, "the end of the lease")
    primary.write("without a quorum")
    members.state.change_leader()
    members.state.cut_off.clear()
    assert members.settle()[0].query("select pg_postmaster_start_time()") == started_at
    members.state.cut_off |= {1, 2, 3}
    standby.kill()
    members.wait_for(lambda: not is_writable(primary), "the demotion")


def test_primary_stops_before_failover_when_patroni_is_frozen(members: DatabaseMembers) -> None:
    primary, *_ = members.settle()
    primary.write("before the freeze")
    primary.signal_processes(signal.SIGSTOP, "launcher.py")
    try:
        successor = members.wait_for_successor(primary)
        assert not is_writable(primary)
        successor.write("after the freeze")
    finally:
        primary.signal_processes(signal.SIGCONT, "launcher.py")
    members.settle()
    members.wait_for(lambda: primary.has_row("after the freeze"), "the former primary to follow")
    assert successor.has_row("before the freeze")


@pytest.mark.parametrize("title", [pytest.param("launcher.py", marks=pytest.mark.slow), "databases.programs"])
def test_primary_stops_when_patroni_or_its_supervisor_is_killed(members: DatabaseMembers, title: str) -> None:
    primary, *_ = members.settle()
    primary.signal_processes(signal.SIGKILL, title)
    members.wait_for(lambda: not primary.is_running and not find_postgres_processes(primary.data), "the exit")
    members.state.remove_task(primary.task_id)
    members.settle()[0].write(f"without {title}")


def test_lagging_standby_never_leads_when_it_is_the_only_voter(members: DatabaseMembers) -> None:
    primary, current, lagging = members.settle()
    lagging.signal_processes(signal.SIGSTOP, "walreceiver")
    primary.write("on two members")
    current.stop()
    members.wait_for(lambda: f"member_{current.slot}" not in members.state.record.voters, "fewer voters")
    lagging.kill()
    primary.kill()
    members.state.remove_task(primary.task_id)
    logged = len(lagging.log)
    lagging.launch()
    members.wait_for(lambda: "not the healthiest" in lagging.log[logged:], "a lost election")
    current.launch()
    assert members.settle()[0] is current
    assert current.has_row("on two members")


def count_crashes(member: Member) -> int:
    return len(member.status.facts.get(CRASHES_FACT, "").split())


@pytest.mark.parametrize("title", [pytest.param("checkpointer", marks=pytest.mark.slow), "bin/postgres"])
def test_member_reports_crash_that_patroni_repairs(members: DatabaseMembers, title: str) -> None:
    primary, *_ = members.settle()
    expected = [count_crashes(each) + (each is primary) for each in members.all]
    primary.signal_processes(signal.SIGKILL, title)
    members.wait_for(lambda: list(map(count_crashes, members.all)) == expected, "the report of the crash")
    members.settle()
    assert list(map(count_crashes, members.all)) == expected


def test_crashed_primary_fails_over_and_interrupted_rewind_is_cloned(members: DatabaseMembers) -> None:
    primary, *_ = members.settle()
    primary.write("before the crash")
    lease_number, crashes = members.state.reply.lease_number, count_crashes(primary)
    primary.signal_processes(signal.SIGKILL, "checkpointer")
    members.wait_for(lambda: count_crashes(primary) == crashes + 1, "the report of the crash")
    members.wait_for(lambda: members.state.reply.lease_number > lease_number, "an election")
    primary.kill()
    members.state.remove_task(primary.task_id)
    assert members.wait_for_successor(primary).has_row("before the crash")
    (primary.volume / UNUSABLE_FILE).touch()
    (primary.data / "global/pg_control").unlink(missing_ok=True)
    primary.launch(EmptyOrigin())
    members.settle()
    assert primary.has_row("before the crash")
    assert set(os.listdir(primary.volume)) == {MARKER_FILE, "postgres"}


@pytest.mark.slow
def test_standby_is_cloned_when_its_wal_is_gone(members: DatabaseMembers) -> None:
    primary, _, behind = members.settle()
    behind.stop()
    name = f"member_{behind.slot}"
    switch = "insert into notes values ('filler'); select pg_switch_wal();"
    advance = "select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) from pg_replication_slots"
    inactive = f"select not active from pg_replication_slots where slot_name = '{name}'"
    members.wait_for(lambda: primary.query_as_superuser(inactive) == "t", "an unused slot")
    retained_mib = int(primary.query("select setting from pg_settings where name = 'wal_keep_size'"))
    primary.query_as_superuser(f"{switch * (retained_mib + 8)} {advance} where not active; {switch} checkpoint")
    primary.write("after the gap")
    behind.launch()
    members.settle()
    assert "can't catch up" in behind.log
    members.wait_for(lambda: behind.has_row("after the gap"), "the new copy")


def test_rolling_update_changes_passwords_memory_and_extensions(members: DatabaseMembers) -> None:
    for each in reversed(members.settle()):
        each.stop()
        each.set_secret(MEMBER_PASSWORD_FILE, "rotated")
        each.set_secret(APP_PASSWORD_FILE, "rotated too")
        each.settings = replace(each.settings, memory_bytes=2400 << 20, extensions=("citext",))
        each.launch()
        primary, *_ = members.settle()
    sql = "select 'A'::citext = 'a', current_setting('max_connections')"
    expected = b"t|120\n"
    members.wait_for(lambda: primary.connect(sql, password="rotated too").stdout == expected, "the new settings")
    primary.query_as_superuser(f"alter role app password $${APP_PASSWORD}$$")
    for each in members.all:
        each.set_secret(APP_PASSWORD_FILE, APP_PASSWORD)


@pytest.mark.skipif(not small_disk.is_possible(), reason="mounting a file system requires root")
@pytest.mark.slow
@pytest.mark.parametrize("needs_wal", [False, True], ids=["switchover", "crash"])
def test_primary_with_full_disk_is_replaced_and_rejoins(needs_wal: bool) -> None:
    with DatabaseMembers() as members, small_disk.SmallDisk(members.all[0].volume, 400 << 20) as disk:
        first = members.all[0]
        os.chown(first.volume, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        try:
            members.create()
            first.query("create table notes (text text); insert into notes values ('before the disk filled')")
            with disk.full():
                if needs_wal:
                    first.connect("select pg_logical_emit_message(true, '', repeat('x', 10 << 20));" * 10)
                successor = members.wait_for_successor(first)
                successor.write("while it was full")
            assert successor.has_row("before the disk filled")
            assert needs_wal or "the disk is full, so this primary hands over" in first.log
            if not first.is_running:
                first.launch()
            members.wait_for(lambda: first.has_row("while it was full"), "the former primary to follow")
        finally:
            first.kill()
