"""Tests that the ``db`` commands keep data and its isolation, against an in-memory cluster in virtual time."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch
from zlib import crc32

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework import command_context
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.features.databases.cli.db import COMMANDS
from swarmbus.features.databases.cli.recovery import _suggest_promotion
from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.operator_backups import JobRequest, list_due_job_updates
from swarmbus.features.databases.core.remote_copies import RemoteCopy, build_copy_tags, parse_copy_tags
from swarmbus.features.databases.records import (
    Access,
    ArchiveOrigin,
    Database,
    Engine,
    Operation,
    RemoteBackup,
    Role,
    Unfinished,
)
from swarmbus.features.databases.task_contract import PROGRAM, Program
from swarmbus.features.databases.workflows import availability, changes, downloads, lifecycle, removal
from swarmbus.features.databases.workflows.archiver_moves import (
    MOVE_ARCHIVER,
    SWITCH_ARCHIVE,
    ArchiveRequest,
    ArchiveSwitch,
    MoveCheckpoint,
)
from swarmbus.features.databases.workflows.attachments import attach_database
from swarmbus.features.databases.workflows.operator_backups import UPDATE_JOB
from swarmbus.features.volume_backups.core.stored_policies import read_policy
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied, SwarmError
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.model.apps.app import AppChange, AttachmentRequest
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.spec_edits import replace_container, replace_task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, parse_expiry_record
from swarmbus.operations.apps import store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import record_expiry
from swarmbus.operations.stored.kinds import Journal
from tests.shell.databases.test_database_operations import CASES, MEMBERS, POSITION, Cluster, Step, convert
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.support.components.user_requests import build_spec
from tests.support.simulated.backup_policies import list_database_jobs
from tests.unit.databases import test_database_safeguards as safeguards

ADMIN, OPERATOR = CallerInfo(), CallerInfo(role=UserRole.OPERATOR, stacks=("shop", "blog"))
REMOTE = RemoteBackup(to="s3://storage.example/bucket")
PROMOTE = "promote copy --replace prod --force"


def define(name: str, engine: Engine = Engine.POSTGRES, **fields: Any) -> Database:
    version, is_preview = 17 if engine is Engine.POSTGRES else 9, fields.get("is_preview", False)
    instance = definitions.build_instance(name, engine, version, "0a0a0a0a", is_preview=is_preview)
    database = Database(name=name, engine=engine, instance=instance, port=30000 + crc32(name.encode()) % 1000)
    return replace(database, **{"stack": name.rpartition("_")[0], "has_network": True, **fields})


def to_step(step: Database | str | Step) -> Step:
    """A definition is created, and a string has the arguments of ``swarmctl db``. That step returns its messages."""

    async def run_command(context: Context) -> str:
        (name, *arguments), parser, messages = shlex.split(step), CommandParser("db", ""), StringIO()
        command = next(each for each in COMMANDS if each.name == name)
        command.arguments(parser)
        output = CommandOutput(StringIO(), messages)
        await command.run(command_context.Context(context.client, output, context.clock), parser.read(arguments))
        return messages.getvalue()

    if isinstance(step, Database):
        return lambda context: changes.store_new_database(context, step)
    return run_command if isinstance(step, str) else step


def build_cluster(*steps: Database | str | Step, nodes: int = 1) -> Cluster:
    cluster = Cluster(nodes=nodes)
    cluster.behavior = lambda x: cluster.state.spec(x.service_id, x.spec_version).task.copies and TaskState.COMPLETE
    cluster.run(*map(to_step, steps))
    return cluster


def list_copied(cluster: Cluster) -> set[str]:
    return {each.spec.task.copies.name for each in cluster.state.services.values() if each.spec.task.copies}


PROD, COPY, SHOP = define("prod"), define("copy"), define("shop_db")
TWIN = replace(COPY, instance=PROD.instance, is_stopped=True)
UNFINISHED = replace(COPY, unfinished=Unfinished(operation=Operation.RESTORE, other="prod", at="1h"))
ADOPT = f"adopt {PROD.instance.data_volume} --engine postgres:17 --as"
store_filler = partial(
    lifecycle.apply_database,
    database=replace(COPY, is_stopped=True),
    origin=ArchiveOrigin(archive_volume=PROD.instance.archive_volume),
)
make_preview = partial(record_expiry, stack="shop", expiry=StackEnd(stack="shop", at=2e9))


async def stub_exec(context: Context) -> None:
    context.client.exec.run = AsyncMock(return_value=(0, b"", b""))


async def mark_removed(context: Context) -> None:
    await removal.start_removal(context, PROD)


REJECTIONS = {
    "no terminal to confirm": ((PROD, COPY), PROMOTE.removesuffix(" --force"), ADMIN),
    "it is valkey": ((PROD, define("copy", Engine.VALKEY, remote_backup=REMOTE)), PROMOTE, ADMIN),
    "same stack": ((PROD, SHOP), "promote shop_db --replace prod -f", ADMIN),
    "belongs to a preview": ((SHOP, define("shop_pr", is_preview=True)), "promote shop_pr --replace shop_db -f", ADMIN),
    "it is confined": ((PROD, replace(COPY, is_confined=True)), PROMOTE, ADMIN),
    "has never run": ((PROD, store_filler), PROMOTE, ADMIN),
    "unfinished restore of prod": ((PROD, UNFINISHED), PROMOTE, ADMIN),
    "the database expires": ((replace(PROD, expires_at=2e9), COPY), PROMOTE, ADMIN),
    "only an admin can move": ((replace(PROD, remote_backup=REMOTE),), "upgrade prod --version 18", OPERATOR),
    "out of its stack": ((SHOP,), "fork shop_db --as blog_db --stack blog", OPERATOR),
    "copy already exists": ((PROD, UNFINISHED), "restore prod --as copy", ADMIN),
    "only admins can use": ((), f"restore prod --as shop_db --from {REMOTE.to}", OPERATOR),
    "only admins can choose": (
        (replace(PROD, is_confined=True, remote_backup=REMOTE),),
        "update prod --backup-to ''",
        OPERATOR,
    ),
    "prod runs on volume": ((PROD, TWIN), "start copy", ADMIN),
    "partly removed": ((PROD, mark_removed), "start prod", ADMIN),
    "must be confined": ((replace(PROD, is_confined=True),), partial(lifecycle.apply_database, database=TWIN), ADMIN),
    "other data": ((PROD,), partial(lifecycle.apply_database, database=replace(PROD, instance=COPY.instance)), ADMIN),
    "it is used by prod": ((PROD,), f"{ADOPT} found", ADMIN),
    "does not belong to stack blog": ((), f"{ADOPT} blog_db --stack blog", ADMIN),
    "only admins can adopt": ((), f"{ADOPT} found", OPERATOR),
    "part of an unfinished restore": ((UNFINISHED,), "attach copy shop", ADMIN),
    "prod does not belong to it": ((PROD,), "attach prod shop", OPERATOR),
    "never gets the permanent": ((PROD, make_preview), "attach prod shop", ADMIN),
    "attached to shop": ((PROD, "attach prod shop"), partial(removal.remove_database, name="prod"), ADMIN),
    "database copy mounts": ((PROD, store_filler), "rm prod --confirm prod --force", ADMIN),
}


@pytest.mark.parametrize("reason", REJECTIONS)
def test_rejected_command_changes_no_database(reason: str) -> None:
    setup, command, caller = REJECTIONS[reason]
    cluster = build_cluster(*setup)
    before = cluster.databases, cluster.volumes
    with pytest.raises(SwarmError, match=reason):
        cluster.run(to_step(command), caller=caller)
    assert (cluster.databases, cluster.volumes) == before


def test_data_keeps_its_isolation_and_backups_through_fork_promotion_and_removal() -> None:
    prod = replace(PROD, is_confined=True, is_public=True, history_days=30, remote_backup=REMOTE)
    other = define("prod2", remote_backup=REMOTE)
    cluster = build_cluster(prod, other, "fork prod --as copy --ttl 1d")
    copy = cluster.databases["copy"]
    assert cluster.origins["copy"] == ArchiveOrigin(archive_volume=prod.instance.archive_volume, reaches_lsn=POSITION)
    assert (*PROGRAM, Program.WAIT_FOR_ARCHIVE, POSITION) in [x.args[2] for x in lifecycle.run_in_task.call_args_list]
    (end,) = map(parse_expiry_record, cluster.state.configs.values())
    assert end.volumes == tuple(f"node/{each}" for each in definitions.list_instance_volumes(copy.instance))
    assert end.at > cluster.now + 80_000

    # The job uploads nothing here, so this warning shows that it ran.
    assert "lacks the last changes to prod" in cluster.run(to_step(PROMOTE))
    serving, retired = cluster.databases["prod"], cluster.databases["prod-old"]
    assert replace(serving, terms=prod.terms) == replace(prod, instance=copy.instance)
    assert [each.volume for each in serving.terms] == [prod.instance.archive_volume, copy.instance.archive_volume]
    for each in (copy, retired):
        assert (each.is_confined, each.is_public, each.history_days, each.remote_backup) == (True, False, 30, None)
    assert not cluster.state.configs
    assert list_copied(cluster) == {copy.instance.archive_volume, other.instance.archive_volume}
    (job,) = list_database_jobs(cluster.state.services.values(), "prod")
    tags = parse_copy_tags(read_policy(cluster.state, job).tags)
    assert (tags.is_confined, tags.history, tags.list_terms()[-1].volume) == (
        True,
        prod.instance.archive_volume,
        tags.volume,
    )

    cluster.run(to_step("rm prod --confirm prod"))
    assert cluster.describe() == {"prod-old": "prod x0", "prod2": "prod2 x1"}
    assert list_copied(cluster) == {other.instance.archive_volume}


def test_removal_keeps_volumes_that_other_database_has() -> None:
    assert build_cluster(PROD, TWIN, "rm copy --confirm copy").describe() == {"prod": "prod x1"}


def test_adopted_database_is_confined_by_default() -> None:
    cluster = build_cluster(define("lost"), CASES["adopt"].setup[1], ADOPT.replace("prod", "lost") + " found")
    assert cluster.databases["found"].is_confined


@pytest.mark.parametrize("fields", [{"is_confined": True}, {"stack": "blog"}], ids=str)
def test_upgrade_ignores_copy_that_other_users_can_have_marked(fields: dict[str, Any]) -> None:
    marked = define(
        "blog_db", **{"stack": "", "unfinished": Unfinished(operation=Operation.UPGRADE, other="prod"), **fields}
    )
    cluster = build_cluster(PROD, marked, "upgrade prod --version 18")
    assert cluster.databases["prod"].instance.data_volume.startswith("prod-v18")
    assert cluster.origins["prod-v18"].data_volume == PROD.instance.data_volume


def test_members_remain_when_first_one_may_lack_commit() -> None:
    cluster = build_cluster(*MEMBERS, nodes=3)
    availability._has_every_commit.side_effect = [False, FailedPrecondition("the volume is unavailable")]
    with pytest.raises(FailedPrecondition, match="unavailable"):
        cluster.run(convert(ha=False))
    assert cluster.describe() == {"prod": "prod x3"}


def test_update_changes_only_access_and_history_that_flags_name() -> None:
    roles = dict.fromkeys(("kept", "gone", "rotated"), Role(access=Access.READ, salt="1"))
    update = "update prod --public=false --history 30d --role-rm gone --role added=read"
    stored = build_cluster(
        replace(PROD, is_public=True, roles=roles), stub_exec, update, "rotate prod --role rotated"
    ).databases["prod"]
    assert (stored.is_public, stored.history_days) == (False, 30)
    assert {name: (x.access, x.salt == "1") for name, x in stored.roles.items()} == {
        "kept": (Access.READ, True),
        "rotated": (Access.READ, False),
        "added": (Access.READ, False),
    }


def test_valkey_is_backed_up_from_dump_to_other_node() -> None:
    cluster = build_cluster(define("cache", Engine.VALKEY), nodes=2)
    (job,) = list_database_jobs(cluster.state.services.values(), "cache")
    assert job.spec.task.copies.before.endswith(Program.WRITE_COPY)
    node_id = cluster.run(partial(lifecycle.find_volume_node, volume=job.spec.task.copies.name))
    assert not read_policy(cluster.state, job).to.startswith(node_id)


def test_leader_creates_and_removes_backup_job_of_confined_valkey() -> None:
    cluster, request = build_cluster(nodes=2), JobRequest(name="shop_cache")

    def update_job() -> set[str]:
        assert [each for _, each in list_due_job_updates(cluster.state, 9e9)] == [request]
        cluster.run(lambda context: UPDATE_JOB.run(context, request, Journal()))
        assert not any(list_due_job_updates(cluster.state, 9e9))
        return list_copied(cluster)

    with patch("swarmbus.dispatcher.core.permissions.check.find_image_denial", return_value=""):  # No image is stored.
        cluster.run(to_step(cache := define(request.name, Engine.VALKEY, is_confined=True)), caller=OPERATOR)
    assert update_job() == {cache.instance.data_volume}
    cluster.run(to_step("rm shop_cache --confirm shop_cache"), caller=OPERATOR)
    assert not update_job()


def test_backup_job_follows_moved_archive_which_is_not_discarded() -> None:
    cluster = build_cluster(replace(PROD, remote_backup=REMOTE), nodes=2)
    request = ArchiveRequest(name="prod", volume=PROD.instance.archive_volume)
    moved = f"{request.volume}-1b1b1b1b"
    cluster.lose_node(cluster.run(partial(lifecycle.find_volume_node, volume=request.volume)))
    journal = Journal[Any]()
    journal.checkpoint = MoveCheckpoint(download=moved, archive=moved)
    switch = ArchiveSwitch(request=request, prepared=journal.checkpoint)
    cluster.run(stub_exec, lambda context: SWITCH_ARCHIVE.run(context, switch, Journal()))
    cluster.run(lambda context: MOVE_ARCHIVER.undo(context, request, journal))
    assert list_copied(cluster) == {moved}
    assert moved in cluster.volumes - cluster.removed


def test_former_name_gives_no_access_to_copies_of_other_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    own, foreign = (
        RemoteCopy(snapshot_id=x.name, at=1.0, tags=build_copy_tags(x, (), since=0.0, history="")) for x in (COPY, PROD)
    )
    monkeypatch.setattr(downloads, "list_remote_copies", AsyncMock(return_value=[own, foreign]))
    cluster = build_cluster(replace(PROD, remote_backup=REMOTE))
    find = partial(downloads.find_copies, database=replace(COPY, former_name="prod"), name="new", only_latest=False)
    assert [list(cluster.run(find, caller=each)) for each in (ADMIN, OPERATOR)] == [[own], []]


def test_export_file_is_private_and_replaced_only_by_complete_dump(tmp_path: Path) -> None:
    async def export(context: Context, exit_code: int) -> None:
        async def read_output() -> AsyncIterator[Mock]:
            yield Mock(data=b"dump %d" % exit_code)

        context.client.exec.open = lambda *_: nullcontext(Mock(output=read_output, exit_code=exit_code))
        await to_step(f"export prod -o {path}")(context)

    cluster, path = safeguards.Cluster(), tmp_path / "dump"
    cluster.add(PROD)
    cluster.run(partial(export, exit_code=0))
    with pytest.raises(FailedPrecondition, match="cannot export"):
        cluster.run(partial(export, exit_code=1))
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("dump 0", 0o600)


@pytest.mark.parametrize(
    ("name", "command"),
    [("prod", "db attach prod APP"), ("copy", "db promote copy"), ("confined", "db connect confined")],
)
def test_restore_suggests_only_promotion_that_is_possible(name: str, command: str) -> None:
    cluster = build_cluster(PROD, COPY, define("confined", is_confined=True))
    assert f"`swarmctl {command}" in cluster.run(lambda context: _suggest_promotion(context, name, "prod"))


def test_rejected_rollback_of_server_names_database_commands() -> None:
    with pytest.raises(FailedPrecondition, match="swarmctl db update"):
        build_cluster(PROD).run(lambda context: context.client.services.rollback("prod"))


@pytest.mark.parametrize("is_deployed", [True, False])
@pytest.mark.parametrize(
    "command",
    [
        "rm shop_db --force --confirm shop_db",
        "promote shop_db --replace shop_old -f",
        "promote shop_old --replace shop_db -f",
        "rotate shop_db",
    ],
)
def test_operator_cannot_cut_off_client_in_hidden_stack(command: str, is_deployed: bool) -> None:
    cluster = build_cluster(*(define(name, is_confined=True) for name in ("shop_db", "shop_old")))
    if is_deployed:
        spec = replace_container(build_spec("bank_web"), image="", command=("run",))
        cluster.create_service(replace_task(spec, driver="process"))
        cluster.run(lambda context: attach_database(context, "shop_db", "bank_web"))
    else:
        change = AppChange(put=(AttachmentRequest(noun="database", name="shop_db", prefix=""),))
        cluster.run(lambda context: store_app_change(context.client, "bank", change))
    before = cluster.databases
    with pytest.raises(PermissionDenied, match="attached to an application that you can't access"):
        cluster.run(to_step(command), caller=OPERATOR, stacks=OPERATOR.stacks)
    assert cluster.databases == before
