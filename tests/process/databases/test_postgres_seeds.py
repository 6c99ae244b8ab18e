"""The first member of a highly available database, with the real Patroni and PostgreSQL, and without a cluster."""

from __future__ import annotations

import os
import signal

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.member_names import RETIRED_FILE
from swarmbus.features.databases.core.member_record import MemberNote, encode
from swarmbus.features.databases.programs.server.postgres_logins import build_verifier
from swarmbus.features.databases.records import EmptyOrigin
from swarmbus.features.databases.task_contract import (
    UNPROTECTED_FACT,
    UNRECOVERABLE_EXIT_CODE,
    ServerSettings,
)
from swarmbus.kit.model.workloads.leases import LeaseRequest, LeaseTask
from tests.support.components.database_members import DatabaseMembers

pytestmark = [pytest.mark.ci, pytest.mark.system, pytest.mark.timeout(600)]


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
        first.write("only on the seed")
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
        assert members.wait_for_successor(first).has_row("only on the seed")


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
    assert first.has_row("single")


def test_single_server_becomes_seed_and_single_again() -> None:
    with DatabaseMembers() as members:
        first, second, third = members.all
        member_settings, single = first.settings, replace(first.settings, generation="", members=())
        first.settings = single
        first.fill_with_small_data().start().query("create table notes (text text)")
        first.stop()
        first.settings = member_settings
        assert first.run_program("describe-seed") == b"true\n"
        check_seed_leads_alone_until_clone_is_complete(members)
        for each in members.all:
            each.launch()
        members.settle()[0].write("replicated")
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
        first.write("single")
        assert first.has_row("replicated")
        assert first.query("select count(*) from pg_roles where rolname like '%member%'") == "0"
        assert first.query("select slot_name from pg_replication_slots") == "archiver"
        assert sorted(os.listdir(first.volume)) == ["postgres", RETIRED_FILE]
        first.stop()
        check_outdated_standbys_do_not_start(members, member_settings)
