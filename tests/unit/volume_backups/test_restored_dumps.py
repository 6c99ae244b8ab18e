"""Tests what a restore and a restore test tell the user about the backup of a running database."""

from __future__ import annotations

import asyncio
import re
import subprocess
from unittest.mock import AsyncMock, Mock

import pytest

from swarmbus.cli.swarmctl import main
from swarmbus.client.build import service_spec
from swarmbus.features.volume_backups.programs import restic, restoring
from swarmbus.features.volume_backups.workflows import jobs, restore, restore_tests
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.volumes import LocalVolumeEntry
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import LocalVolume, SavedVolume, Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.backup_messages import format_inconsistency
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.operations.context import Context
from tests.support.paths import ROOT
from tests.unit.cli.test_internal_names import DATA, REQUEST, context_with, service

NODE = NodeId("n1")
LIVE = "a running PostgreSQL database"


def build_failing_context(monkeypatch: pytest.MonkeyPatch, error: str, exit_code: int) -> Context:
    context = context_with()
    status = TaskStatus(state=TaskState.FAILED, error=error, exit_code=exit_code)
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, node_id=NODE, status=status)
    context.client.tasks.list.return_value = (task,)
    monkeypatch.setattr(restore, "wait_for_run", AsyncMock(side_effect=FailedPrecondition("the job failed")))
    return context


def run_restore(
    monkeypatch: pytest.MonkeyPatch, context: Context, hook: str, new_name: str | None = None, copy_on: str = ""
) -> str:
    held = HeldVolume(name=DATA.name, engine=DATA.engine, made_at=1.0)
    copy = LocalVolumeEntry(volume=LocalVolume(id="v", node_id=NodeId(copy_on), held=held))
    context.client.volumes.list_local.return_value = (copy,) if copy_on else ()
    context.client.nodes.list.return_value = ()
    monkeypatch.setattr(restore, "_find_backup", AsyncMock(return_value=(DATA, REQUEST._replace(before=hook))))
    options = restore.RestoreOptions(new_name, None, None, False, None, (), True)
    result = asyncio.run(restore.run_restore(context, "data", options))
    assert result is not None
    return result.warning


@pytest.mark.parametrize(
    ("new_name", "dump", "tools", "load"),
    [
        (None, "dump", ["psql"], "psql -1 -v ON_ERROR_STOP=1 -f /dump/dump"),
        ("copy", "a.xz", ["xz", "mysql"], "sh -c 'xz -dc /dump/a.xz | mysql DATABASE'"),
        ("copy", "a/toc.dat", ["pg_restore"], "pg_restore -1 -d DATABASE /dump/a"),
    ],
)
def test_restore_of_unmounted_volume_leads_to_dump(
    monkeypatch: pytest.MonkeyPatch, new_name: str | None, dump: str, tools: list[str], load: str
) -> None:
    restored = restore.RestoredSnapshot(
        NODE, SavedVolume(id="0123abcd", at=5.0), format_inconsistency(LIVE, dump, tools)
    )
    monkeypatch.setattr(restore, "watch_restore", AsyncMock(return_value=restored))
    warning = run_restore(monkeypatch, context_with(), "", new_name)
    assert "Don't start a server on these files" in warning
    assert (
        f"source={new_name or 'data-dump'},target=/dump,readonly SERVICE\n    swarmctl exec SERVICE {load}\n" in warning
    )
    assert ("swarmctl volume rm" in warning) == (new_name is None)


def test_rejection_quotes_hook_and_names_server_instead_of_sidecar(monkeypatch: pytest.MonkeyPatch) -> None:
    context = build_failing_context(monkeypatch, format_inconsistency(LIVE), 1)
    users = [service(service_spec("logs", command=("tail",))), service(service_spec("db", command=("postgres",)))]
    monkeypatch.setattr(jobs, "find_volume_consumers", lambda *_: users)
    context.client.services.list.side_effect = lambda: [
        service(each.args[0]) for each in context.client.services.create.call_args_list
    ]
    with pytest.raises(FailedPrecondition, match="not consistent") as raised:
        run_restore(monkeypatch, context, "pg_dump | age > /data/a")
    assert "`pg_dump | age > /data/a`" in raised.value.__notes__[0]
    assert "swarmctl exec db psql" in raised.value.__notes__[0]
    assert "--check-databases=dump" in repr(context.client.services.create.call_args)


@pytest.mark.parametrize("copy_on", [NODE, "n2"])
def test_load_steps_never_adopt_outdated_copy(monkeypatch: pytest.MonkeyPatch, copy_on: str) -> None:
    context = build_failing_context(monkeypatch, format_inconsistency(LIVE), 1)
    monkeypatch.setattr(jobs, "find_volume_consumers", lambda *_: [service(service_spec("db", command=("postgres",)))])
    context.client.services.list.side_effect = lambda: [
        service(each.args[0]) for each in context.client.services.create.call_args_list
    ]
    with pytest.raises(FailedPrecondition, match="not consistent") as raised:
        run_restore(monkeypatch, context, "pg_dump -f /data/a", copy_on=copy_on)
    assert bool(re.search(r"volume rm .*\n +swarmctl volume pin", raised.value.__notes__[0])) == (copy_on == NODE)


def test_load_steps_request_empty_volume_if_another_node_has_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    restored = restore.RestoredSnapshot(NODE, SavedVolume(id="0123abcd", at=5.0), format_inconsistency(LIVE))
    monkeypatch.setattr(restore, "watch_restore", AsyncMock(return_value=restored))
    warning = run_restore(monkeypatch, context_with(), "pg_dump -f /data/a", copy_on="n2")
    assert re.search(r"volume rm .* --force\n +swarmctl volume pin --force", warning)


@pytest.mark.parametrize("contents", ["files", "dump"])
def test_restore_job_learns_of_dump_from_flag(monkeypatch: pytest.MonkeyPatch, contents: str) -> None:
    monkeypatch.setattr(restic, "ResticRepository", Mock())
    monkeypatch.setattr(restoring, "run_restore_task", run := Mock())
    assert main(["volume", "fill", "--at", "0123abcd", f"--check-databases={contents}", "data", "/backups"]) == 0
    assert run.call_args.kwargs["has_dump"] == (contents == "dump")


def test_restore_test_blames_backup_for_failed_job(monkeypatch: pytest.MonkeyPatch) -> None:
    context = build_failing_context(monkeypatch, "", 1)
    test = restore_tests._RestoreTest(context, DATA, service(service_spec("job", command=("true",))))
    with pytest.raises(FailedPrecondition, match="the job failed"):
        asyncio.run(test.restore_backup(REQUEST))
    assert test.has_backup_failed


@pytest.mark.parametrize(("env", "user"), [({}, "postgres"), ({"POSTGRES_USER": "a"}, "a"), ({"PGUSER": "b"}, "b")])
def test_postgresql_recipe_names_database_user(env: dict[str, str], user: str) -> None:
    [recipe] = re.findall(r"\| `(pg_basebackup .+)` \|", (ROOT / "docs/guides/backup-restore.md").read_text())
    assert f" -U {user} " in subprocess.check_output(["/bin/sh", "-c", f"echo {recipe}"], env=env, text=True)
