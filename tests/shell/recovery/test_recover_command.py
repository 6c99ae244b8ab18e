"""Tests the options of a recovery, and its check of a site."""

from __future__ import annotations

import asyncio
import itertools
import ssl
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.swarmctl import main
from swarmbus.features.recovery.core.progress import Progress, RecoveryRequest, check_same_recovery
from swarmbus.features.recovery.kit_file import Kit, format_kit
from swarmbus.features.recovery.records import encode_record
from swarmbus.features.recovery.rules import PART
from swarmbus.features.recovery.workflows.recover_checks import find_certificate_problem, request_site, verify_services
from swarmbus.features.volume_backups.core.cluster_location import Predecessor
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Endpoint, Node, NodeStatus, Resource, Service
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.specs import Annotations, HttpConfig, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import NodeState
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.fakes.pki import web_certificate
from tests.support.running import run_async

REQUEST = RecoveryRequest(at=100.0, at_text="3h")
PROGRESS = Progress(request=REQUEST, predecessors=(Predecessor(cluster_id="abc", until=100.0),), state_at=90.0)


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--rehearse", "--rehearse requires --recover"),
        ("--recover missing.kit", "cannot read the recovery kit"),
        ("--recover empty", "is not a recovery kit"),
        ("--recover kit --at noon", "must be a time"),
        ("--recover kit --at 2999-01-01", "must be in the past"),
        ("--recover kit --from n1:/backups", "S3 bucket or an SFTP server"),
        ("--recover kit --backup-secret-file hunter2", "VARIABLE=FILE"),
        ("--recover kit --backup-secret-file KEY=hunter2", "cannot read KEY"),
        ("--recover kit --backup-secret-file KEY=empty", "it is empty"),
        ("--recover kit --backup-secret-env KEY=hunter2", "pass only its name"),
    ],
)
def test_init_rejects_invalid_recovery_before_it_runs_ssh(
    flags: str, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "kit").write_text(format_kit(Kit(to="s3://127.0.0.1/backups", master_key="key")))
    (tmp_path / "empty").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["init", "root@127.0.0.1", *flags.split()]) != 0
    printed = capsys.readouterr().err
    assert error in printed
    assert "hunter2" not in printed


def test_recovery_continues_only_with_same_data() -> None:
    check_same_recovery(PROGRESS, replace(REQUEST, at=160.0, cluster_id="ab", replaced=("KEY",)))
    for other, flag in (
        (RecoveryRequest(), "with --at '3h'"),
        (replace(REQUEST, is_rehearsal=True), "without --rehearse"),
        (replace(REQUEST, cluster_id="x"), "with --cluster abc"),
    ):
        with pytest.raises(FailedPrecondition, match=flag):
            check_same_recovery(PROGRESS, other)


def test_recovery_retains_images_before_their_services_exist() -> None:
    resource = Resource(id=ResourceId("r"), spec=encode_record(replace(PROGRESS, held_images=("shop",))))
    assert [image for x in PART.list_recorded_images(resource) if x.is_active for _, image in x.images] == ["shop"]


@pytest.mark.parametrize(
    ("name", "days", "problem"),
    [("shop.example", 30, ""), ("shop.example", -0.5, "expired"), ("other", 30, "mismatch")],
)
def test_site_check_sends_site_name_to_gateway_address(name: str, days: float, problem: str, tmp_path: Path) -> None:
    (tmp_path / "pem").write_bytes(web_certificate(name, days=days))
    tls, names = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), set()
    tls.load_cert_chain(tmp_path / "pem")
    tls.sni_callback = lambda _socket, requested, _context: names.add(requested)

    class Gateway(asyncio.Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.transport.write(b"HTTP/1.1 %d\r\n\r\n" % (200 if b"Host: shop.example:" in data else 404))

    async def check() -> None:
        async with await asyncio.get_running_loop().create_server(Gateway, "127.0.0.1", 0, ssl=tls) as server:
            ingress = IngressConfig(http=HttpConfig(), tls_secret="pem")
            port = PortConfig(target_port=80, published_port=server.sockets[0].getsockname()[1], ingress=ingress)
            address = PublishedAddress(service="web", port=port, host="shop.example", is_http=True)
            assert (await request_site("127.0.0.1", address, "/")).status == 200
            found = await find_certificate_problem("127.0.0.1", address)
            assert problem in found if problem else not found
        assert (await request_site("127.0.0.1", address, "/")).is_error

    run_async(check())
    assert names == {"shop.example"}


@pytest.mark.parametrize(
    ("status", "converges", "was_broken", "failures"),
    [
        (200, True, False, []),
        (502, True, False, [True]),
        (200, False, False, [True]),
        (502, True, True, [False]),
        (400, True, False, [False]),
    ],
)
def test_verification_fails_only_for_service_that_worked_before(
    status: int, converges: bool, was_broken: bool, failures: list[bool]
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d\r\n\r\n" % status)
        writer.close()

    async def check() -> None:
        async with await asyncio.start_server(respond, "127.0.0.1", 0) as gateway:
            port = PortConfig(target_port=80, published_port=gateway.sockets[0].getsockname()[1])
            spec, client = ServiceSpec(annotations=Annotations(name="web")), AsyncMock()
            client.services.get.return_value = service = Service(id="s", spec=spec, endpoint=Endpoint(ports=(port,)))
            client.services.list.return_value, client.services.tasks.return_value = [service], []
            client.services.wait.side_effect = None if converges else FailedPrecondition("it crashes")
            client.nodes.list.return_value = [Node(id="n", status=NodeStatus(state=NodeState.READY, addr="127.0.0.1"))]
            context = Context(client, CallbackReporter(None), Mock(monotonic=itertools.count(step=3600).__next__))
            result = await verify_services(context, ["s"], ["s"] * was_broken)
        assert [each.is_failure for each in result.remarks] == failures
        assert [each.is_serving for each in result.sites] == [not failures]
        host_hint = "if the application restricts host names (ALLOWED_HOSTS), allow 127.0.0.1"
        assert (host_hint in [each.remedy for each in result.remarks]) == (status == 400)

    run_async(check())
