"""Tests that a backup job update changes only the specified settings, and that a user's service is never mistaken for
an internal one.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.dispatcher.core.local_volumes.affinity import build_former_node, get_or_build_copy
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.features.volume_backups.core.policy_changes import format_settings
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.core.snapshot_selection import SET_ASIDE
from swarmbus.features.volume_backups.core.stored_policies import POLICIES
from swarmbus.features.volume_backups.records import PREFERS_DUMP, SAVE
from swarmbus.features.volume_backups.system_tasks import Restore, list_backup_jobs
from swarmbus.features.volume_backups.workflows import restore
from swarmbus.features.volume_moves.system_tasks import RECEIVE, MoveReceive
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import JobStatus, SavedVolume, Service
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.spec_edits import replace_container, replace_labels
from swarmbus.kit.model.specs import ReplicatedJob, ServiceSpec, VolumeCopy
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.shell.volumes.test_swarmctl_volumes import Text, add, nodes, run_cli
from tests.support.fakes.control_server import ServedSocket
from tests.support.simulated.backup_policies import list_wanted_jobs, record_migration
from tests.unit.volume_backups.test_cluster_jobs import DESTINATION, KEY

CREATE = (
    "--to s3://host/bucket --schedule '0 3 * * *' --schedule-time-zone Europe/Berlin --keep 90d --before dump"
    " --after tidy --secret AWS_ACCESS_KEY_ID=one"
)
CREATED = {
    "to": "s3://host/bucket",
    "schedule": "0 3 * * * (Europe/Berlin)",
    "keep": "90d",
    "stop": "false",
    "before": "'dump'",
    "after": "'tidy'",
    "secrets": "AWS_ACCESS_KEY_ID=one",
}


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text) -> Iterator[ServedSocket]:
    """A cluster with the volume data, and a user's service that has the name of its backup job."""
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    control_socket.call(lambda server: server.commit(record_migration(server.state)))
    add(control_socket, "alpha", "data", pinned=True)
    (tmp_path / "value").write_text("value")
    for name in ("one", "two"):
        run_cli(capsys, "secret", "create", name, str(tmp_path / "value"))
    run_cli(capsys, "service", "create", "-d", "--name", "backup-data", "--replicas", "0", "busybox")
    back_up(capsys, CREATE)
    yield control_socket
    control_socket.close()


def back_up(capsys: Text, flags: str, code: int = CommandExitCode.OK) -> str:
    return run_cli(capsys, "volume", "backup", "-d", "data", *shlex.split(flags), code=code)


def job(served: ServedSocket) -> Service:
    [(service, _)] = list_backup_jobs(served.server.state.services.values())
    return service


def store_without_record(served: ServedSocket, spec: ServiceSpec) -> None:
    service = job(served)
    record = POLICIES.find(served.server.state, service.id)
    served.call(lambda server: server.commit(build_remove_op(record), build_update_op(replace(service, spec=spec))))


@pytest.mark.parametrize(
    ("flags", "changes"),
    [
        ("", {}),
        ("--to s3://host/bucket", {}),
        ("--to s3://host/bucket --schedule '0 5 * * *'", {"schedule": "0 5 * * * (Europe/Berlin)"}),
        ("--to s3://host/other", {"to": "s3://host/other"}),
        ("--schedule-time-zone UTC", {"schedule": "0 3 * * * (UTC)"}),
        ("--no-schedule", {"schedule": "none"}),
        ("--keep 30d,12m,5", {"keep": "30d,12m,5"}),
        ("--keep all", {"keep": "all"}),
        ("--before ''", {"before": "none"}),
        ("--after other", {"after": "'other'"}),
        ("--stop --before '' --after ''", {"stop": "true", "before": "none", "after": "none"}),
        ("--secret B=two", {"secrets": "AWS_ACCESS_KEY_ID=one, B=two"}),
        ("--secret AWS_ACCESS_KEY_ID=two", {"secrets": "AWS_ACCESS_KEY_ID=two"}),
        ("--secret-rm AWS_ACCESS_KEY_ID", {"secrets": "none"}),
    ],
)
def test_backup_update_changes_and_prints_only_specified_settings(
    served: ServedSocket, capsys: Text, flags: str, changes: dict[str, str]
) -> None:
    printed = [line.strip() for line in back_up(capsys, flags).splitlines() if " -> " in line]
    assert format_settings(import_policy(job(served).spec)) == CREATED | changes
    assert ("--still" in job(served).spec.task.container.command) is ("stop" in changes)
    assert printed == [f"{name}: {CREATED[name]} -> {value}" for name, value in changes.items()]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--stop", "--before '' --after ''"),
        ("--stop --no-stop", "conflicts with --stop"),
        ("--schedule @daily --no-schedule", "conflicts with --schedule"),
        ("--no-schedule --schedule-time-zone UTC", "requires a schedule"),
        ("--keep ''", "all keeps every backup"),
        ("--keep ,", "all keeps every backup"),
        ("--secret lower=two", "uppercase"),
        ("--secret-rm OTHER", "the job has AWS_ACCESS_KEY_ID"),
    ],
)
def test_backup_update_rejects_flags_that_it_cannot_apply(
    served: ServedSocket, capsys: Text, flags: str, message: str
) -> None:
    before = job(served)
    assert message in back_up(capsys, flags, CommandExitCode.USAGE)
    assert job(served) == before


def test_backup_update_preserves_changes_made_before_job_had_record(served: ServedSocket, capsys: Text) -> None:
    service = job(served)
    mode, task = service.spec.mode, service.spec.task
    assert isinstance(mode, ReplicatedJob)
    assert mode.schedule is not None
    spec = replace(
        replace_labels(service.spec, {}),
        mode=replace(mode, schedule=replace(mode.schedule, suspended=True)),
        task=replace(task, container=replace(task.container, env=("GOMAXPROCS=1",))),
    )
    store_without_record(served, spec)
    back_up(capsys, "--to s3://host/bucket")
    updated = job(served).spec
    assert (updated.mode, updated.task.force_update) == (spec.mode, task.force_update + 1)
    assert updated.task.container.env == ("GOMAXPROCS=1",)
    assert import_policy(updated).run.request


def test_stack_deploy_changes_only_backup_settings_that_stack_file_specifies(
    served: ServedSocket, capsys: Text, tmp_path: Path
) -> None:
    def run(verb: str, settings: str, *flags: str) -> str:
        (tmp_path / "stack.yaml").write_text(
            "services: {db: {image: postgres, volumes: ['data:/data']}}\n"
            f"volumes: {{data: {{name: data, x-backup: {{to: 's3://host/bucket', {settings}}}}}}}\n"
        )
        return run_cli(capsys, "stack", verb, *flags, "-c", str(tmp_path / "stack.yaml"), "shop")

    change = "schedule: 0 3 * * * (Europe/Berlin) -> 0 5 * * * (Europe/Berlin)"
    assert change in run("plan", "schedule: '0 5 * * *'")
    deployed = run("deploy", "schedule: '0 5 * * *'", "-d")
    assert change in deployed
    assert "x-backup doesn't set it: keep: 90d" in deployed
    expected = CREATED | {"schedule": "0 5 * * * (Europe/Berlin)"}
    assert format_settings(import_policy(job(served).spec)) == expected
    run("deploy", "before: '', secrets: {}", "-d")
    assert format_settings(import_policy(job(served).spec)) == expected | {"before": "none", "secrets": "none"}


def test_existing_snapshots_are_pruned_only_when_keep_option_is_given(served: ServedSocket, capsys: Text) -> None:
    assert not import_policy(job(served).spec).retention_tag
    assert "are not deleted until you set keep" in back_up(capsys, "--to s3://host/other")
    back_up(capsys, "--schedule @daily")
    assert import_policy(job(served).spec).retention_tag
    assert "keep applies to all snapshots" in back_up(capsys, "--keep 90d")
    back_up(capsys, "--to s3://host/other")
    assert not import_policy(job(served).spec).retention_tag
    run_cli(capsys, "service", "rm", job(served).name)
    assert "are not deleted until you set keep" in back_up(capsys, "--to s3://host/other")
    assert import_policy(job(served).spec).retention_tag


def test_new_destination_retains_key_of_job_and_drops_its_keep_current_request(
    served: ServedSocket, capsys: Text
) -> None:
    spec, other_key = job(served).spec, served.server.state.find_secret_by_name("two")
    store_without_record(served, replace_container(spec, secrets=(build_secret_reference(other_key, "backup-key"),)))
    back_up(capsys, "--keep-current")
    before = import_policy(job(served).spec)
    assert (before.keys, bool(before.run.keep_current)) == ({"backup-key": "two"}, True)
    secrets = job(served).spec.task.container.secrets
    back_up(capsys, "--to s3://host/other")
    after = job(served).spec
    assert (after.task.container.secrets, import_policy(after).run.keep_current) == (secrets, "")


def test_backup_store_is_private_and_bound_to_its_node_and_directory(served: ServedSocket, capsys: Text) -> None:
    locations = [("alpha", "/srv/a"), ("alpha", "/srv/b"), ("beta", "/srv/a")]
    for node, path in locations:
        back_up(capsys, f"--to {node}:{path}", code=1)  # This server assigns no ports.
    specs = [each.spec for each in served.server.state.services.values() if each.spec.endpoint.ports]
    assert {(*each.task.placement.constraints, each.task.container.command[-1]) for each in specs} == {
        (f"node.id=={nodes(served)[node]}", path) for node, path in locations
    }
    assert {port.ingress.addresses for each in specs for port in each.endpoint.ports} == {("127.0.0.1",)}
    assert {secret.secret_name for each in specs for secret in each.task.container.secrets} == {"backup-door"}


@pytest.mark.parametrize(("flags", "prefers_dump"), [((), "yes"), (("--allow-inconsistent",), "")])
def test_restore_for_service_prefers_dump_and_renames_no_unreported_volume(
    served: ServedSocket, capsys: Text, flags: tuple[str, ...], prefers_dump: str
) -> None:
    server = served.server
    run_cli(
        capsys, "service", "create", "-d", "--name", "db", "--mount=type=volume,source=copy,target=/data", "postgres"
    )
    server.run = lambda service_id: server.add_task(server.state.services[service_id], 1, TaskState.FAILED)
    run_cli(capsys, "volume", "restore", "data", "--as", "copy", *flags, code=1)
    env = dict(each.split("=", 1) for each in server.state.find_service_by_name("restore-copy").spec.task.container.env)
    assert (env[PREFERS_DUMP], env.get(SET_ASIDE)) == (prefers_dump, None)


def test_backup_job_name_gets_numeric_suffix_when_default_name_is_taken(served: ServedSocket) -> None:
    [(service, backup)] = list_backup_jobs(served.server.state.services.values())
    assert (service.name, backup.repository) == ("backup-data-2", "data")


def test_backups_stored_on_removed_node_are_neither_listed_nor_restored(served: ServedSocket, capsys: Text) -> None:
    service = job(served)
    status = JobStatus(saved=(SavedVolume(id="0123abcd", at=5.0),))
    served.call(lambda server: server.commit(build_update_op(replace(service, job_status=status))))
    assert run_cli(capsys, "volume", "backups", "-q", "data") == "0123abcd\n"
    container = replace(service.spec.task.container, command=(*SAVE, "data", "removed:/srv/backup", "30000"))
    spec = replace(service.spec, task=replace(service.spec.task, container=container))
    store_without_record(served, spec)
    listed = run_cli(capsys, "volume", "backups", "-q", "data")
    assert "data has no backup" in listed
    assert "0123abcd" not in listed
    assert "data has no backup" in run_cli(capsys, "volume", "restore", "data", "--as", "copy", code=1)


def test_volume_restore_cancels_abandoned_move_of_same_volume(
    served: ServedSocket, capsys: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kinds() -> set[type]:
        return {type(classify_system_task(each.spec)) for each in served.server.state.services.values()}

    run_cli(capsys, "service", "create", "-d", "--name", "move-copy-to", "--driver", "process", "--", *RECEIVE, "4270")
    receiver = next(each for each in served.server.state.services.values() if each.name == "move-copy-to")
    task = replace(receiver.spec.task, copies=VolumeCopy(name="copy", engine="docker", is_new=True))
    served.call(
        lambda server: server.commit(build_update_op(replace(receiver, spec=replace(receiver.spec, task=task))))
    )
    assert MoveReceive in kinds()
    monkeypatch.setattr(restore, "finish_restore", AsyncMock(side_effect=FailedPrecondition("no node runs the job")))
    run_cli(capsys, "volume", "restore", "data", "--as", "copy", code=1)
    assert kinds() & {MoveReceive, Restore} == {Restore}


@pytest.mark.parametrize(
    ("is_pinned", "text"),
    [
        (None, "was canceled: a task still uses the volume,"),
        (False, "was canceled: alpha has a copy that may have the current data"),
        (True, "has an unknown result"),
    ],
)
def test_restore_whose_job_disappears_claims_cancellation_only_if_pin_is_unchanged(
    served: ServedSocket, capsys: Text, monkeypatch: pytest.MonkeyPatch, is_pinned: bool | None, text: str
) -> None:
    async def remove_job(context, request, job):
        await context.client.services.remove(job.id)
        if is_pinned is not None:
            add(served, "alpha", "copy", pinned=is_pinned)
        raise FailedPrecondition("the job is gone")

    monkeypatch.setattr(restore, "finish_restore", remove_job)
    assert text in run_cli(capsys, "volume", "restore", "data", "--as", "copy", code=1)


def test_canceled_restore_names_host_that_has_joined_restored_cluster(
    served: ServedSocket, capsys: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def join_host(context, request, job):
        add(served, "beta", "copy")
        await context.client.services.remove(job.id)
        raise FailedPrecondition("the job is gone")

    former, key = build_former_node(NodeId("former"), 1.0), VolumeKey(engine="docker", name="copy")
    pinned = replace(get_or_build_copy(served.server.state, former.id, key), kept=True)
    served.call(lambda server: server.commit(create(former), create(pinned)))
    monkeypatch.setattr(restore, "finish_restore", join_host)
    output = run_cli(capsys, "volume", "restore", "data", "--as", "copy", "--force", code=1)
    assert "was canceled: beta has a copy that may have the current data" in output


def test_restore_rejects_name_that_matches_both_docker_volume_and_native_volume(
    served: ServedSocket, capsys: Text
) -> None:
    add(served, "beta", "data", pinned=True, engine="")
    run_cli(capsys, "volume", "backup", "-d", "node/data", "--to", "s3://host/bucket")
    assert {backup.repository for _, backup in list_backup_jobs(served.server.state.services.values())} == {
        "data",
        "node-data",
    }
    assert "specify docker/data or node/data" in run_cli(capsys, "volume", "restore", "data", "--as", "copy", code=1)


@pytest.mark.parametrize(
    "command",
    [
        "restore data --as copy --at yesterday",
        "restore data --as ''",
        "restore data --secret A=one",
        "test-restore data --at 3",
    ],
)
def test_restore_rejects_invalid_flags_before_creating_job(served: ServedSocket, capsys: Text, command: str) -> None:
    before = dict(served.server.state.services)
    run_cli(capsys, "volume", *shlex.split(command), code=CommandExitCode.USAGE)
    assert dict(served.server.state.services) == before


def test_backup_changes_cluster_job_only_if_it_is_named_or_alone(served: ServedSocket, capsys: Text) -> None:
    assert "don't include data" in back_up(capsys, "--to cluster", code=1)
    [spec], own = list_wanted_jobs(served.server.state, DESTINATION), job(served)
    shared = Service(id="shared", spec=spec, job_status=JobStatus(saved=(SavedVolume(id="c0ffee", at=5.0),)))
    served.call(lambda server: server.commit(create(KEY), create(shared), create(build_spec_version(shared))))
    assert shared.name in back_up(capsys, "--to cluster --stop --before '' --after ''")
    assert served.server.state.services[own.id] == own
    assert list_wanted_jobs(served.server.state, DESTINATION)[0].task.copies.stop
    assert shared.name not in back_up(capsys, "--keep 3d")
    assert "c0ffee" in run_cli(capsys, "volume", "backups", "data", "--from", "cluster")
    assert "c0ffee" not in run_cli(capsys, "volume", "backups", "data", "--from", CREATED["to"])
    run_cli(capsys, "service", "rm", own.name)
    assert shared.name in back_up(capsys, "")
    assert "created backup job" in back_up(capsys, "--to s3://host/other")
