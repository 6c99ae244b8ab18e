"""The members of a highly available database, with the real Patroni and PostgreSQL, and without a cluster."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.logins import hash_password
from swarmbus.features.databases.core.member_names import ANY_MEMBER, MARKER_FILE, RETIRED_FILE, UNUSABLE_FILE
from swarmbus.features.databases.core.member_record import MemberNote, encode
from swarmbus.features.databases.core.task_output import parse_connections
from swarmbus.features.databases.programs.member.processes import find_postgres_processes
from swarmbus.features.databases.programs.server.postgres_logins import build_verifier
from swarmbus.features.databases.records import Access, EmptyOrigin, Role
from swarmbus.features.databases.task_contract import (
    APP_PASSWORD_FILE,
    CRASHES_FACT,
    MEMBER_PASSWORD_FILE,
    UNPROTECTED_FACT,
    UNRECOVERABLE_EXIT_CODE,
    ServerSettings,
)
from swarmbus.kit.model.workloads.leases import LeaseRequest, LeaseTask
from tests.support.components.database_members import DatabaseMembers, Member
from tests.support.components.database_server import APP_PASSWORD, ARCHIVER_PASSWORD
from tests.support.hosts import small_disk
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]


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


def write(member: Member, text: str) -> None:
    member.query(f"insert into notes values ('{text}')")


def has_row(member: Member, text: str) -> bool:
    return member.connect(f"select count(*) > 0 from notes where text = '{text}'").stdout.strip() == b"t"


def is_writable(member: Member) -> bool:
    return member.connect("select pg_is_in_recovery()").stdout.strip() == b"f"


def wait_for_successor(members: DatabaseMembers, old: Member) -> Member:
    members.wait_for(lambda: members.find_primary() not in {None, old}, "another primary")
    return members.find_primary()


def test_programs_run_only_on_primary_and_switch_over(members: DatabaseMembers) -> None:
    primary, standby, target = members.settle()
    write(primary, "before the switchover")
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
    assert has_row(target, "before the switchover")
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
    write(members.settle()[0], "after the handover")


def test_primary_serves_without_managers_until_standby_is_unreachable(members: DatabaseMembers) -> None:
    primary, standby, _ = members.settle()
    started_at = primary.query("select pg_postmaster_start_time()")
    members.state.cut_off |= {1, 2, 3}
    members.wait_for(lambda: members.state.is_expired, "the end of the lease")
    write(primary, "without a quorum")
    members.state.change_leader()
    members.state.cut_off.clear()
    assert members.settle()[0].query("select pg_postmaster_start_time()") == started_at
    members.state.cut_off |= {1, 2, 3}
    standby.kill()
    members.wait_for(lambda: not is_writable(primary), "the demotion")


def test_primary_stops_before_failover_when_patroni_is_frozen(members: DatabaseMembers) -> None:
    primary, *_ = members.settle()
    write(primary, "before the freeze")
    primary.signal_processes(signal.SIGSTOP, "launcher.py")
    try:
        successor = wait_for_successor(members, primary)
        assert not is_writable(primary)
        write(successor, "after the freeze")
    finally:
        primary.signal_processes(signal.SIGCONT, "launcher.py")
    members.settle()
    members.wait_for(lambda: has_row(primary, "after the freeze"), "the former primary to follow")
    assert has_row(successor, "before the freeze")


@pytest.mark.parametrize("title", ["launcher.py", "databases.programs"])
def test_primary_stops_when_patroni_or_its_supervisor_is_killed(members: DatabaseMembers, title: str) -> None:
    primary, *_ = members.settle()
    primary.signal_processes(signal.SIGKILL, title)
    members.wait_for(lambda: not primary.is_running and not find_postgres_processes(primary.data), "the exit")
    members.state.remove_task(primary.task_id)
    write(members.settle()[0], f"without {title}")


def test_lagging_standby_never_leads_when_it_is_the_only_voter(members: DatabaseMembers) -> None:
    primary, current, lagging = members.settle()
    lagging.signal_processes(signal.SIGSTOP, "walreceiver")
    write(primary, "on two members")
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
    assert has_row(current, "on two members")


@pytest.mark.parametrize("title", ["checkpointer", "bin/postgres"])
def test_member_reports_crash_that_patroni_repairs(members: DatabaseMembers, title: str) -> None:
    primary, *standbys = members.settle()

    def count_crashes() -> list[int]:
        return [len(each.status.facts.get(CRASHES_FACT, "").split()) for each in (primary, *standbys)]

    expected = count_crashes()
    expected[0] += 1
    primary.signal_processes(signal.SIGKILL, title)
    members.wait_for(lambda: count_crashes() == expected, "the report of the crash")
    members.settle()
    assert count_crashes() == expected


def test_crashed_primary_fails_over_and_interrupted_rewind_is_cloned(members: DatabaseMembers) -> None:
    primary, *_ = members.settle()
    write(primary, "before the crash")
    lease_number = members.state.reply.lease_number
    primary.signal_processes(signal.SIGKILL, "checkpointer")
    members.wait_for(lambda: members.state.reply.lease_number > lease_number, "an election")
    primary.kill()
    members.state.remove_task(primary.task_id)
    assert has_row(wait_for_successor(members, primary), "before the crash")
    (primary.volume / UNUSABLE_FILE).touch()
    (primary.data / "global/pg_control").unlink(missing_ok=True)
    primary.launch(EmptyOrigin())
    members.settle()
    assert has_row(primary, "before the crash")
    assert set(os.listdir(primary.volume)) == {MARKER_FILE, "postgres"}


def test_standby_is_cloned_when_its_wal_is_gone(members: DatabaseMembers) -> None:
    primary, _, behind = members.settle()
    behind.stop()
    name = f"member_{behind.slot}"
    switch = "insert into notes values ('filler'); select pg_switch_wal(); checkpoint;"
    advance = "select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) from pg_replication_slots"
    inactive = f"select not active from pg_replication_slots where slot_name = '{name}'"
    members.wait_for(lambda: primary.query_as_superuser(inactive) == "t", "an unused slot")
    primary.query_as_superuser(f"{switch * 8} {advance} where not active; {switch}")
    write(primary, "after the gap")
    behind.launch()
    members.settle()
    assert "can't catch up" in behind.log
    members.wait_for(lambda: has_row(behind, "after the gap"), "the new copy")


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
                successor = wait_for_successor(members, first)
                write(successor, "while it was full")
            assert has_row(successor, "before the disk filled")
            assert needs_wal or "the disk is full, so this primary hands over" in first.log
            if not first.is_running:
                first.launch()
            members.wait_for(lambda: has_row(first, "while it was full"), "the former primary to follow")
        finally:
            first.kill()


def check_seed_leads_alone_until_clone_is_complete(members: DatabaseMembers) -> None:
    first = members.all[0]
    # A member that has only announced itself doesn't keep the seed from leading alone after a cluster restore.
    note = encode(MemberNote(verifier=build_verifier("unused", b"salt")))
    members.state.tasks["cloning"] = LeaseTask(task_id="cloning", slot=2)

    def has_second_role() -> bool:
        members.state.handle("cloning", LeaseRequest(note=note))
        return "member_2" in first.query("select rolname from pg_roles")

    first.launch()
    members.wait_for(first.is_healthy, "the seed")
    members.wait_for(has_second_role, "the second role")
    assert first.query("show synchronous_standby_names"), "the note is that of 0.4.0, whose clone can't catch up"
    first.stop()
    members.state.remove_task("cloning")
    members.state.reply = replace(members.state.reply, record="", holder_slot=0)
    assert first.run_program("describe-seed") == b"true\n"


def test_seed_commits_alone_and_its_clones_do_not_elect_without_those_commits() -> None:
    with DatabaseMembers() as members:
        first, *clones = members.all
        first.launch(EmptyOrigin())
        members.wait_for(first.is_healthy, "the seed")
        first.query("create table notes (text text)")
        assert UNPROTECTED_FACT in first.facts
        # This overrides Patroni's setting, and so holds the seed in the phase in which it commits alone.
        first.query_as_superuser("alter system set synchronous_standby_names = ''")
        for each in clones:
            each.launch()
        members.wait_for(lambda: all(each.facts.get("role") == "standby" for each in clones), "the clones")
        assert not any(each.is_healthy() for each in clones)
        first.signal_processes(signal.SIGSTOP, "walsender")
        write(first, "only on the seed")
        logged = {each: len(each.log) for each in clones}
        first.kill()
        members.state.remove_task(first.task_id)
        members.wait_for(lambda: all("not the healthiest" in x.log[logged[x] :] for x in clones), "lost elections")
        assert not members.state.reply.holder_id
        for each in members.all:
            (each.data / "postgresql.auto.conf").write_text("")
        first.launch()
        assert members.settle()[0] is first
        assert UNPROTECTED_FACT not in first.facts
        first.kill()
        members.state.remove_task(first.task_id)
        assert has_row(wait_for_successor(members, first), "only on the seed")


def check_outdated_standbys_do_not_start(members: DatabaseMembers, member_settings: ServerSettings) -> None:
    first, second, third = members.all
    # The members' definition returns, although the standbys lack the single server's commit.
    members.state.reply = replace(members.state.reply, record="", holder_slot=0)
    single, first.settings, logged = first.settings, member_settings, len(first.log)
    first.launch()
    members.wait_for(lambda: "--ha=false" in first.log[logged:], "the warning")
    for each in (second, third):
        each.launch()
        members.wait_for(lambda each=each: not each.is_running, "the standby's exit")
        assert (each.process.returncode, "--ha=false" in each.log) == (UNRECOVERABLE_EXIT_CODE, True)
    first.stop()
    assert first.run_program("describe-seed") == b"true\n"
    first.settings = single
    first.start()
    assert has_row(first, "single")


def test_single_server_becomes_seed_and_single_again() -> None:
    with DatabaseMembers() as members:
        first, second, third = members.all
        member_settings, single = first.settings, replace(first.settings, generation="", members=())
        first.settings = single
        first.create().query("create table notes (text text)")
        first.stop()
        first.settings = member_settings
        assert first.run_program("describe-seed") == b"true\n"
        check_seed_leads_alone_until_clone_is_complete(members)
        for each in members.all:
            each.launch()
        write(members.settle()[0], "replicated")
        for each in members.all:
            each.mark_stopping()
        for each in (third, second, first):
            each.stop()
        assert first.run_program("describe-seed") == b"false\n"

        # After a cluster restore, a member doesn't lead until it has compared itself with another.
        members.state.reply = replace(members.state.reply, record="", holder_slot=0)
        logged = len(first.log)
        first.launch()
        members.wait_for(lambda: "not the healthiest" in first.log[logged:], "a lost election")
        second.launch()
        members.settle()[0].run_program("switch-over", "1")
        members.settle()
        for each in (second, first):
            each.stop()

        first.settings = single
        code, error = first.fail_program("serve")
        assert (code, "belongs to a member" in error) == (UNRECOVERABLE_EXIT_CODE, True)
        assert first.run_program("describe-generation").decode().strip() == member_settings.generation
        first.settings = replace(single, former_generation=member_settings.generation)
        (first.data / "standby.signal").touch()
        first.start()
        write(first, "single")
        assert has_row(first, "replicated")
        assert first.query("select count(*) from pg_roles where rolname like '%member%'") == "0"
        assert first.query("select slot_name from pg_replication_slots") == "archiver"
        assert sorted(os.listdir(first.volume)) == ["postgres", RETIRED_FILE]
        first.stop()
        check_outdated_standbys_do_not_start(members, member_settings)
