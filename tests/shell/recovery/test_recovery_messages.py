"""Tests that backups and recoveries report the cause of a problem promptly, and once."""

from __future__ import annotations

import asyncio
import itertools
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.features.recovery.cli import enable, recover_report, recover_run
from swarmbus.features.recovery.core.progress import Remark, Verification, describe_host_path
from swarmbus.features.recovery.messages import BackedUpItem, BackupGap, BackupReport
from swarmbus.features.recovery.records import Mode
from swarmbus.features.recovery.workflows import recover, recover_checks
from swarmbus.features.recovery.workflows.state_store import CredentialsRejected
from swarmbus.features.volume_backups.programs.restic_process import ResticProcess
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.objects import Service, TaskStatus
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.issues import Issue
from swarmbus.operations.context import CallbackReporter, Context
from tests.shell.recovery.test_recover_command import PROGRESS, REQUEST
from tests.support.running import run_async
from tests.support.simulated.convergence import a_node
from tests.unit.releases.test_https_hint import web_endpoint

ERROR = "this node lacks the data that the service had in /srv on node n1"
REJECTED = Mock(id="t", slot=1, status=TaskStatus(state=TaskState.REJECTED, error=ERROR))
FINDING = Issue(about="task web.1", state="pending", waits_for="its volume", remedy="restore it")


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """A cluster whose service converges after three diagnoses."""
    monkeypatch.setattr(recover_checks, "DIAGNOSIS_INTERVAL_S", 0.001)
    client, converged = AsyncMock(finding=FINDING), asyncio.Event()

    async def wait(*_: object, **__: object) -> None:
        await converged.wait()

    def why(_: str) -> WhyReply:
        if client.why.call_count == 3:
            converged.set()
        return WhyReply(noun="service", name="web", findings=(client.finding,))

    client.services.get.return_value = service = Service(id="s", spec=ServiceSpec(annotations=Annotations(name="web")))
    client.services.list.return_value, client.nodes.list.return_value = [service], [a_node("a")]
    client.services.wait.side_effect, client.why.side_effect, client.services.tasks.return_value = wait, why, []
    return client


def verify(client: AsyncMock) -> tuple[Verification, list[str]]:
    printed: list[str] = []
    context = Context(client, CallbackReporter(lambda x: printed.append(x.message)), Mock(monotonic=lambda: 1.0))
    return run_async(recover_checks.verify_services(context, ["s"], [])), printed


def test_missing_host_directory_is_reported_immediately_and_once(client: AsyncMock) -> None:
    client.services.tasks.side_effect = [[], [REJECTED]]
    note = Remark(text=describe_host_path("web", "/srv"))
    [remark] = replace(PROGRESS, remarks=(note,), verification=verify(client)[0]).list_remarks()
    assert remark.is_failure
    assert "mkdir -p /srv" in remark.remedy
    assert not recover_report.list_gap_remarks([BackupGap(kind="host-directory", name="/srv", problem="gap")], [remark])


@pytest.mark.parametrize("has_tls", [False, True])
def test_redirect_to_https_is_reported_only_without_tls_port(
    client: AsyncMock, monkeypatch: pytest.MonkeyPatch, has_tls: bool
) -> None:
    async def respond(_: object, address: PublishedAddress, path: str) -> HttpResult:
        return HttpResult(path, 200) if address.scheme == "https" else HttpResult(path, 301, needs_https=True)

    monkeypatch.setattr(recover_checks._ServiceCheck, "_check_site", respond)
    client.services.get.return_value = replace(client.services.get.return_value, endpoint=web_endpoint(has_tls=has_tls))
    result = verify(client)[0]
    assert len(result.sites) == 1 + has_tls
    assert ["redirects to HTTPS" in each.text for each in result.remarks] == [True] * (not has_tls)


def test_verification_stops_when_task_needs_user(client: AsyncMock) -> None:
    client.finding = replace(FINDING, needs_user=True)
    assert [(each.remedy, each.is_failure) for each in verify(client)[0].remarks] == [("restore it", True)]


@pytest.mark.parametrize(("earlier", "nodes"), [([REJECTED], "a"), ([], "ab")], ids=["repeated", "untried-node"])
def test_verification_reports_wait_when_service_can_start(client: AsyncMock, earlier: list[Mock], nodes: str) -> None:
    client.services.tasks.side_effect = itertools.chain([earlier], itertools.repeat([REJECTED]))
    client.nodes.list.return_value = list(map(a_node, nodes))
    result, printed = verify(client)
    assert (result.remarks, printed) == ((), ["waiting for service web: its volume"])


def test_verification_raises_transient_error(client: AsyncMock) -> None:
    client.services.wait.side_effect = Unavailable("no leader")
    with pytest.raises(Unavailable):
        verify(client)


def test_credential_hint_names_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recover._Recovery, "run", AsyncMock(side_effect=CredentialsRejected("denied")))
    monkeypatch.setattr(recover, "fetch_settings", AsyncMock(return_value=Mock(secrets={"SSH_KEY": "key"})))
    with pytest.raises(CredentialsRejected, match="SSH_KEY=FILE"):
        run_async(recover.RECOVERY.run(Mock(), REQUEST, Mock()))


def test_status_names_server_for_admin() -> None:
    context, item = Mock(), BackedUpItem(kind="state", name="cluster", problem="cannot open DESTINATION")
    enable._print_report(context, BackupReport(mode=Mode.ENABLED, at=1.0, items=(item,)), "sftp://bob@nas/backups")
    context.output.print_line.assert_called_with("  cannot open nas")


@pytest.mark.parametrize(
    ("line", "summary"),
    [
        ("", "ssh could not connect or log in to the server"),
        ("subprocess ssh: sftp://bob:hunter2@nas: Connection refused", "sftp://nas: Connection refused"),
        ('subprocess ssh: Load key "/proc/2/fd/8": error in libcrypto', "SSH_KEY is not a valid private key"),
    ],
)
def test_sftp_error_has_only_cause(line: str, summary: str) -> None:
    text = f"{line}\nFatal: unable to start the sftp session, error: read |0: file already closed"
    process = ResticProcess(["/bin/sh", "-c", 'echo "$0" >&2; exit 1', text], {}, None)
    process.wait(1.0, lambda _: True)
    assert process.summarize_errors() == summary


@pytest.mark.parametrize("is_active", [True, False])
def test_rerun_announces_only_verification_unless_recovery_is_running(
    monkeypatch: pytest.MonkeyPatch, is_active: bool
) -> None:
    monkeypatch.setattr(recover_run, "read_kit", lambda _: Mock(to="s3://127.0.0.1/backups", key_id="key"))
    monkeypatch.setattr(recover_run, "fetch_settings", AsyncMock(return_value=Mock(key_id="key")))
    monkeypatch.setattr(recover_run, "fetch_progress", AsyncMock(return_value=replace(PROGRESS, is_restored=True)))
    flags = Mock(location=None, at="3h", cluster="", rehearse=False, backup_secret_env=(), backup_secret_file=())
    context, flags.snapshot = Mock(client=AsyncMock()), ()
    context.client.operations.list.return_value = [Mock(kind=recover.RECOVERY.name, state=Mock(is_active=is_active))]
    run_async(recover_run.RecoverCommand(flags, 1e9)._store_kit(context))
    assert ("only the services are verified" in str(context.output.mock_calls)) != is_active
