"""Tests alert delivery from the leader to loopback receivers over HTTP, TLS, and email, including leader changes."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from email import message_from_string
from email.policy import default
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.features.alerts.core.destinations import find_destination, get_pause
from swarmbus.features.alerts.core.notices import list_notices
from swarmbus.features.alerts.core.notifications import AlertNotification
from swarmbus.features.alerts.core.proxies import ProxySettings
from swarmbus.features.alerts.messages import (
    DESTINATION,
    GET_PAUSE,
    NOTICES,
    AlertDestination,
    AlertNotices,
    AlertPause,
)
from swarmbus.features.alerts.records import AlertFormat
from swarmbus.features.alerts.shell.alert_delivery import NotificationTransport
from swarmbus.features.alerts.shell.alert_sender import AlertSender
from swarmbus.features.alerts.shell.app import HANDOVER_S
from swarmbus.features.alerts.shell.failures import DeliveryFailed
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.reconnect import SharedConnection, make_local_dialer
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from swarmbus.kit.messages.control import GetRequest
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.cluster_specs import MailConfig
from swarmbus.kit.model.paused_activities import Activity, with_all_paused, with_resumed
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.store.client import StoreClient
from tests.support.fakes.alert_receivers import http_proxy, http_receiver, mail_server
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.fakes.control_server import ControlServer
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.pki import make_minimal_chain, web_certificate
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

NODE = Issue(kind="node", id="n2", name="n2", severity="bad", text="node n2 is down", remedy="start it again")
DOWN = AlertNotification(firing=(NODE,))
MAIL = MailConfig(server="smtp://ops@127.0.0.1:{port}", sender="swarm@example.org", password_secret="smtp")
TOKEN = "T0KEN"


def build_destination(address: str, mail: MailConfig = MailConfig(), password: str = "") -> AlertDestination:
    return AlertDestination(address=address, cluster_name="default", mail=mail, password=password)


class Swarm:
    """The control API and the leader's alert sender."""

    def __init__(self, server: ControlServer, client: Client, dispatcher: SharedConnection, tasks: TaskOwner) -> None:
        self._dispatcher = dispatcher
        self.server = server
        self.client = client
        self.clock = ManualClock()
        self.leads = True
        self._tasks = tasks
        self.sender = self.next_leader()

    def next_leader(self) -> AlertSender:
        """Start a new leader's sender, which has only the stored state."""
        raft = cast("StoreClient", SimpleNamespace(read_barrier=self._fresh))
        self.sender = AlertSender(
            self.clock, raft, self._dispatcher, self.client, NotificationTransport(self.clock), self._tasks
        )
        return self.sender

    async def _fresh(self) -> object:
        if not self.leads:
            raise Unavailable("another manager leads")
        return self.server.state

    async def get_destination(self, context: Context, request: GetRequest) -> AlertDestination:
        await self._fresh()
        return find_destination(self.server.state, request.ref)

    async def list_notices(self, context: Context, request: Empty) -> AlertNotices:
        return list_notices(self.server.state, self.clock.wall())

    async def get_pause(self, context: Context, request: Empty) -> AlertPause:
        return get_pause(self.server.state)

    async def pass_time(self, seconds: int) -> None:
        """Check for alerts every ten seconds, and wait for the deliveries."""
        for _ in range(0, seconds, 10):
            await self.sender.check()
            await eventually(lambda: not self.sender._busy)
            self.clock.advance(10)


@asynccontextmanager
async def alert_cluster() -> AsyncIterator[Swarm]:
    network = MemoryNetwork()
    server, bus, own = ControlServer(), MemoryBus(network), MemoryBus(network)
    await server.listen(bus, "/run/control.sock")
    async with Client("/run/control.sock", bus=own) as client, TaskOwner("test") as tasks:
        swarm = Swarm(server, client, SharedConnection(make_local_dialer(own, "/run/dispatcher.sock")), tasks)
        table = Table(trusted=True)
        table.on_call(DESTINATION, swarm.get_destination)
        table.on_call(NOTICES, swarm.list_notices)
        table.on_call(GET_PAUSE, swarm.get_pause)
        await bus.listen_local("/run/dispatcher.sock", table)
        yield swarm
    await own.close()
    await bus.close()


def test_alert_is_sent_once_despite_leader_change_and_its_webhook_url_is_redacted() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            alert = await swarm.client.alerts.create("ops", f"http://ana:pw@127.0.0.1:{receiver.port}/hook?t={TOKEN}")
            assert (alert.to, alert.format) == (f"http://127.0.0.1:{receiver.port}/…", AlertFormat.JSON)
            swarm.server.issues = (NODE,)
            await swarm.pass_time(90)
            (request,) = receiver.requests
            assert request.path == f"/hook?t={TOKEN}"
            assert request.headers["authorization"] == "Basic YW5hOnB3"
            assert json.loads(request.body)["begun"][0]["text"] == "node n2 is down"
            swarm.next_leader()
            await swarm.pass_time(90)
            assert len(receiver.requests) == 1
            swarm.server.issues = ()
            await swarm.pass_time(90)
            assert [json.loads(each.body)["title"] for each in receiver.requests[1:]] == ["resolved: node n2 is down"]
            (resource,) = swarm.server.state.resources.values()
            assert TOKEN.encode() not in resource.spec.payload

    run_async(scenario())


def test_alert_sender_never_reads_cluster_with_join_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/hook")
            for method in ("get", "list"):
                monkeypatch.setattr(type(swarm.client.clusters), method, None)
            swarm.server.issues = (NODE,)
            await swarm.pass_time(90)
            assert len(receiver.requests) == 1

    run_async(scenario())


def test_rehearsal_sends_no_alert_or_heartbeat_until_resumed() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.clusters.update("default", with_all_paused)
            for kind in (AlertFormat.JSON, AlertFormat.HEARTBEAT):
                await swarm.client.alerts.create(
                    kind.value, f"http://127.0.0.1:{receiver.port}/{kind}", payload_format=kind
                )
            swarm.server.issues = (NODE,)
            await swarm.pass_time(120)
            assert not receiver.requests
            await swarm.client.clusters.update("default", lambda spec: with_resumed(spec, [Activity.ALERTS]))
            await swarm.pass_time(120)
            assert {each.path for each in receiver.requests} == {"/json", "/heartbeat"}

    run_async(scenario())


def test_failed_alert_delivery_is_retried_without_blocking_other_receivers() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as good, http_receiver() as bad:
            bad.status, bad.response_body = "404 Not Found", "no_service"
            for name, receiver in (("good", good), ("bad", bad)):
                await swarm.client.alerts.create(name, f"http://127.0.0.1:{receiver.port}/{TOKEN}")
            with pytest.raises(FailedPrecondition, match="no_service"):
                await swarm.sender.send_test_notification("bad")
            assert "404" in (await swarm.client.alerts.get("bad")).problem
            swarm.server.issues = (NODE,)
            await swarm.pass_time(300)
            assert (len(good.requests), len(bad.requests)) == (1, 5), "expected retries after 30, 60, and 120 seconds"
            state = await swarm.client.alerts.get("bad")
            assert state.problem == "the alert receiver returned status 404: no_service"
            with pytest.raises(FailedPrecondition, match="no_service") as caught:
                await swarm.sender.send_test_notification("bad")
            assert TOKEN not in str(caught.value)
            bad.status, bad.response_body = "200 OK", "ok"
            assert await swarm.sender.send_test_notification("bad") == "200 ok"
            await swarm.pass_time(10)
            assert json.loads(bad.requests[-1].body)["title"] == "node n2 is down"
            assert (await swarm.client.alerts.get("bad")).problem == ""

    run_async(scenario())


def test_sending_test_notification_does_not_erase_record_of_concurrent_alert_delivery() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/", wait_s=0)
            swarm.server.issues, receiver.status = (NODE,), "503 Unavailable"
            await swarm.pass_time(30)
            receiver.status, held = "200 OK", receiver.responds
            held.clear()
            test = asyncio.create_task(swarm.sender.send_test_notification("ops"))
            await eventually(lambda: len(receiver.requests) == 2)
            receiver.responds = asyncio.Event()
            receiver.responds.set()
            await swarm.pass_time(10)
            held.set()
            await test
            assert (await swarm.client.alerts.get("ops")).notified == (NODE,)

    run_async(scenario())


def test_recreated_alert_does_not_inherit_in_flight_delivery_of_removed_alert() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as old, http_receiver() as new:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{old.port}/", wait_s=0)
            swarm.server.issues = (NODE,)
            old.responds.clear()
            await swarm.sender.check()
            await eventually(lambda: old.requests)
            await swarm.client.alerts.remove("ops")
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{new.port}/", wait_s=0)
            old.responds.set()
            await swarm.pass_time(90)
            assert len(new.requests) == 1

    run_async(scenario())


def test_notification_is_resent_once_in_short_form_when_receiver_rejects_it() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            receiver.body_bytes_max = 300
            address = f"http://127.0.0.1:{receiver.port}/"
            await swarm.client.alerts.create("ops", address, payload_format=AlertFormat.SLACK, wait_s=0)
            swarm.server.issues = (replace(NODE, remedy="x" * 500),)
            await swarm.pass_time(120)
            _, short = receiver.requests
            assert json.loads(short.body)["text"].startswith("node n2 is down\n")
            assert (await swarm.client.alerts.get("ops")).problem == ""

    run_async(scenario())


def test_rejected_email_recipient_is_reported_and_other_recipients_get_one_email() -> None:
    async def scenario(port: int) -> None:
        async with alert_cluster() as swarm:
            mail = MailConfig(server=f"smtp://127.0.0.1:{port}", sender="swarm@example.org")
            await swarm.client.clusters.update("default", lambda spec: replace(spec, mail=mail))
            await swarm.client.alerts.create("ops", "mailto:accepted@example.org,gone@example.org", wait_s=0)
            swarm.server.issues = (NODE,)
            await swarm.pass_time(120)
            assert "550: no such user (for gone@example.org)" in (await swarm.client.alerts.get("ops")).problem
            assert len(receiver.messages) == 1
            with pytest.raises(FailedPrecondition, match="gone@example"):
                await swarm.sender.send_test_notification("ops")

    with mail_server(rejection="550 no such user") as receiver:
        run_async(scenario(receiver.port))


def test_unresponsive_receiver_blocks_neither_checks_nor_other_receivers() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as good, http_receiver() as silent:
            silent.is_silent = True
            await swarm.client.alerts.create("a", f"http://127.0.0.1:{silent.port}/", wait_s=0)
            await swarm.client.alerts.create("b", f"http://127.0.0.1:{good.port}/", wait_s=0)
            swarm.server.issues = (NODE,)
            await swarm.sender.check()
            await eventually(lambda: good.requests and silent.requests)
            await swarm.sender.check()
            assert len(silent.requests) == 1, "the first delivery must still be in progress"

    run_async(scenario())


def test_leader_records_in_flight_alert_deliveries_before_stepping_down() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/", wait_s=0)
            swarm.server.issues = (NODE,)
            await swarm.sender.check()
            assert (await swarm.client.alerts.get("ops")).notified == ()
            await swarm.sender.wait_for_deliveries(HANDOVER_S)
            assert len(receiver.requests) == 1
            assert (await swarm.client.alerts.get("ops")).notified == (NODE,)

    run_async(scenario())


def test_former_leader_sends_no_alerts() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/", wait_s=0)
            swarm.server.issues = (NODE,)
            swarm.leads = False
            with pytest.raises(Unavailable):
                await swarm.sender.check()
            assert receiver.requests == []

    run_async(scenario())


def test_notification_is_not_sent_when_leadership_is_lost_after_issue_is_detected() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/", wait_s=0)
            swarm.server.issues = (NODE,)
            await swarm.sender.check()
            swarm.leads = False
            await swarm.sender.wait_for_deliveries(HANDOVER_S)
            alert = await swarm.client.alerts.get("ops")
            assert (receiver.requests, alert.notified, alert.problem) == ([], (), "")

    run_async(scenario())


def test_alert_sender_shutdown_cancels_delivery_after_timeout() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            receiver.is_silent = True
            await swarm.client.alerts.create("ops", f"http://127.0.0.1:{receiver.port}/", wait_s=0)
            swarm.server.issues = (NODE,)
            await swarm.sender.check()
            await eventually(lambda: receiver.requests)
            (delivery,) = swarm.sender._busy.values()
            await swarm.sender.wait_for_deliveries(0)
            await eventually(delivery.cancelled)

    run_async(scenario())


def test_only_email_alert_destination_gets_current_smtp_password() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm:
            client, state = swarm.client, swarm.server.state
            await client.secrets.create(SecretSpec(annotations=Annotations(name="smtp"), data=b"old"))
            await client.secrets.rotate("smtp", b"new\n")
            await client.clusters.update("default", lambda spec: replace(spec, mail=MAIL))
            await client.alerts.create("email", "mailto:ops@example.org")
            await client.alerts.create("hook", "http://127.0.0.1:1/hook")
            email, hook = find_destination(state, "email"), find_destination(state, "hook")
            assert (email.address, email.mail, email.password) == ("mailto:ops@example.org", MAIL, "new")
            assert (hook.address, hook.password) == ("http://127.0.0.1:1/hook", "")
            with pytest.raises(NotFound, match="there is no alert 'smtp'"):
                find_destination(state, "smtp")

    run_async(scenario())


def test_alert_creates_and_removes_its_own_secret_without_touching_user_secrets() -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm:
            alerts, state = swarm.client.alerts, swarm.server.state
            await alerts.create("ops", "https://hooks.slack.com/services/a/b/c", kinds=["node"], stacks=["shop"])
            with pytest.raises(AlreadyExists, match="alert ops already exists"):
                await alerts.create("ops", "https://example.org/other")
            (secret,) = state.secrets.values()
            assert secret.spec.data == b"https://hooks.slack.com/services/a/b/c"
            await alerts.remove("ops")
            assert [*state.secrets, *state.resources, *state.extensions] == []
            with pytest.raises(NotFound):
                await alerts.remove("ops")
            await swarm.client.secrets.create(SecretSpec(annotations=Annotations(name="alert-mine"), data=b"x"))
            with pytest.raises(AlreadyExists, match="a secret named alert-mine already exists"):
                await alerts.create("mine", "https://example.org/x")
            assert [each.spec.data for each in state.secrets.values()] == [b"x"]
            assert await alerts.list() == ()
            await alerts.create("left", "https://example.org/old")
            await swarm.client.resources.remove("alert:left")  # An interrupted removal leaves the secret.
            await alerts.create("left", "https://example.org/new")
            assert find_destination(state, "left").address == "https://example.org/new"

    run_async(scenario())


def test_alert_does_not_use_user_created_secret_that_has_same_name_as_its_own() -> None:
    """Otherwise, a user who can create secrets could make a manager send to any address, and read the response."""

    async def scenario() -> None:
        async with alert_cluster() as swarm, http_receiver() as receiver:
            await swarm.client.alerts.create("ops", "https://example.org/x")
            await swarm.client.secrets.remove("alert-ops")
            address = f"http://127.0.0.1:{receiver.port}/".encode()
            await swarm.client.secrets.create(SecretSpec(annotations=Annotations(name="alert-ops"), data=address))
            with pytest.raises(
                FailedPrecondition, match="the secret alert-ops that holds the alert's address does not exist"
            ):
                await swarm.sender.send_test_notification("ops")
            assert receiver.requests == []
            await swarm.client.alerts.remove("ops")
            assert [each.spec.data for each in swarm.server.state.secrets.values()] == [address]

    run_async(scenario())


@pytest.mark.parametrize(
    ("name", "to", "more"),
    [
        ("Ops!", "https://example.org", {}),
        ("ops", "ftp://example.org", {}),
        ("ops", "https://", {}),
        ("ops", "https://[::1/x", {}),
        ("ops", "https://example.org:port/x", {}),
        ("ops", "https://example.org/a b", {}),
        ("ops", "https://api.telegram.org/bot1:token/sendMessage", {}),
        ("ops", "https://api.telegram.org/bot1:token?chat_id=1", {}),
        ("ops", "mailto:nobody", {}),
        ("ops", "mailto:a@example.org\nBcc: b@example.org", {}),
        ("ops", "https://example.org", {"kinds": ["nonsense"]}),
        ("ops", "https://example.org", {"wait_s": -1.0}),
        ("ops", "https://example.org", {"payload_format": AlertFormat.MAIL}),
        ("ops", "mailto:a@example.org", {"payload_format": AlertFormat.SLACK}),
    ],
)
def test_alert_creation_rejects_invalid_settings(name: str, to: str, more: dict[str, object]) -> None:
    async def scenario() -> None:
        async with alert_cluster() as swarm:
            with pytest.raises(InvalidArgument):
                await swarm.client.alerts.create(name, to, **more)  # type: ignore[arg-type]
            assert not swarm.server.state.resources

    run_async(scenario())


# -- external connections


@pytest.fixture
def tls(tmp_path: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return a server TLS context for 127.0.0.1, and a client context that trusts it."""
    file = tmp_path / "server.pem"
    file.write_bytes(web_certificate("127.0.0.1"))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(file)
    return server, ssl.create_default_context(cafile=file)


async def send_alert(
    address: str,
    trusted: ssl.SSLContext | None = None,
    mail: MailConfig = MailConfig(),
    message: AlertNotification = DOWN,
) -> str:
    kind = AlertFormat.MAIL if address.startswith("mailto:") else AlertFormat.JSON
    context = ssl.create_default_context if trusted is None else lambda: trusted
    return await NotificationTransport(ManualClock(), context).send(
        kind, build_destination(address, mail, "s3cret"), message
    )


def test_tls_delivery_requires_valid_server_certificate(tls: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    server, trusted = tls

    async def scenario() -> None:
        async with http_receiver(server) as receiver:
            address = f"https://127.0.0.1:{receiver.port}/{TOKEN}"
            with pytest.raises(DeliveryFailed, match="certificate is not trusted"):
                await send_alert(address)
            assert receiver.requests == []
            assert await send_alert(address, trusted) == "200 ok"
            assert len(receiver.requests) == 1

    run_async(scenario())


def test_error_response_does_not_leak_receiver_address() -> None:
    async def scenario() -> None:
        async with http_receiver() as receiver:
            receiver.status, receiver.response_body = (
                "404 Not Found",
                f"Cannot POST /in/{TOKEN}?key=a%20b%2Bc, or key a b+c of OTTO",
            )
            with pytest.raises(DeliveryFailed) as caught:
                await send_alert(f"http://otto:pa55@127.0.0.1:{receiver.port}/in/{TOKEN}?key=a%20b%2Bc")
            assert str(caught.value) == "the alert receiver returned status 404: Cannot POST /in/…?key=…, or key … of …"

    run_async(scenario())


def test_delivery_to_unresponsive_receiver_times_out() -> None:
    async def scenario() -> None:
        async with http_receiver() as receiver:
            receiver.is_silent = True
            with pytest.raises(DeliveryFailed, match="did not respond within"):
                await NotificationTransport(ManualClock(), attempt_s=0.2).send(
                    AlertFormat.JSON, build_destination(f"http://127.0.0.1:{receiver.port}/"), DOWN
                )

    run_async(scenario())


@pytest.mark.parametrize("is_tls_first", [True, False])
def test_email_is_submitted_over_tls_with_password(
    tls: tuple[ssl.SSLContext, ssl.SSLContext], is_tls_first: bool
) -> None:
    server, trusted = tls
    with mail_server(server, is_tls_from_the_start=is_tls_first) as receiver:
        scheme = "smtps" if is_tls_first else "smtp"
        mail = replace(MAIL, server=f"{scheme}://ops%40example.org@127.0.0.1:{receiver.port}")
        many = AlertNotification(firing=(replace(NODE, text="node Zürich is down"),))
        assert (
            run_async(send_alert("mailto:a@example.org,b@example.org", trusted, mail, many))
            == "127.0.0.1 accepted the email"
        )
        email = message_from_string(receiver.messages[0], policy=default)
        assert receiver.logins == [("ops@example.org", "s3cret")]
    assert (email["Subject"], email["From"]) == ("node Zürich is down", "swarm@example.org")
    assert email["To"] == "a@example.org, b@example.org"
    assert "remedy: start it again" in email.get_content()


def test_email_password_is_never_sent_in_plaintext() -> None:
    with mail_server() as receiver:
        mail = replace(MAIL, server=f"smtp://ops@127.0.0.1:{receiver.port}")
        with pytest.raises(DeliveryFailed, match="does not offer TLS"):
            run_async(send_alert("mailto:a@example.org", mail=mail))
        assert (receiver.logins, receiver.messages) == ([], [])
        run_async(send_alert("mailto:a@example.org", mail=replace(MAIL, server=f"smtp://127.0.0.1:{receiver.port}")))
        assert len(receiver.messages) == 1


def test_unsendable_email_fails_only_that_message(
    tls: tuple[ssl.SSLContext, ssl.SSLContext],
) -> None:
    server, trusted = tls
    with mail_server(server) as receiver:
        mail = replace(MAIL, server=f"smtp://%C3%BC@127.0.0.1:{receiver.port}")
        with pytest.raises(DeliveryFailed, match="contains unsupported characters"):
            run_async(send_alert("mailto:a@example.org", trusted, mail))
    for address in ("http://[::1/x", "http://127.0.0.1:port/", "http://" + "x" * 100 + "ü/"):
        with pytest.raises(DeliveryFailed):
            run_async(send_alert(address))


@pytest.mark.parametrize("start", ["web failed", "Zürich =\x00"])
def test_alert_text_cannot_inject_email_headers_through_subject(start: str) -> None:
    text = f"{start}?utf-8?q?=0AX-Other:_x?= =?utf-8?q?=0AX-Marker:_injected?="
    with mail_server() as receiver:
        mail = replace(MAIL, server=f"smtp://127.0.0.1:{receiver.port}")
        run_async(
            send_alert("mailto:a@example.org", mail=mail, message=AlertNotification(firing=(replace(NODE, text=text),)))
        )
        email = message_from_string(receiver.messages[0], policy=default)
    assert [name for name in email if name.startswith("X-")] == []
    assert "=0AX-Marker" in email["Subject"]


def test_mail_server_rejection_is_reported() -> None:
    with mail_server(rejection="550 no such user here") as receiver:
        mail = replace(MAIL, server=f"smtp://127.0.0.1:{receiver.port}")
        with pytest.raises(DeliveryFailed, match="the email server returned 550: no such user here"):
            run_async(send_alert("mailto:a@example.org", mail=mail))
    with pytest.raises(DeliveryFailed, match="no email server: swarmctl cluster update --mail-server"):
        run_async(send_alert("mailto:a@example.org"))


@pytest.mark.parametrize("scheme", ["smtp", "smtps"])
def test_local_self_signed_mail_relay_gets_email_but_gets_password_only_with_opt_in(
    tls: tuple[ssl.SSLContext, ssl.SSLContext], scheme: str
) -> None:
    with mail_server(tls[0], is_tls_from_the_start=scheme == "smtps") as receiver:

        def send(user: str, option: str = "") -> None:
            mail = replace(MAIL, server=f"{scheme}://{user}127.0.0.1:{receiver.port}{option}")
            run_async(send_alert("mailto:a@example.org", mail=mail))

        send("")
        with pytest.raises(DeliveryFailed, match=r"certificate is not trusted.*\?tls=unverified"):
            send("ops@")
        assert (len(receiver.messages), receiver.logins) == (1, [])
        send("ops@", "?tls=unverified")
        assert (len(receiver.messages), receiver.logins) == (2, [("ops", "s3cret")])


def test_starttls_can_be_turned_off_for_relay_with_broken_tls() -> None:
    with mail_server(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)) as receiver:
        mail = replace(MAIL, server=f"smtp://127.0.0.1:{receiver.port}?tls=none")
        run_async(send_alert("mailto:a@example.org", mail=mail))
        assert len(receiver.messages) == 1


@pytest.mark.parametrize(("used", "needed"), [("smtp", "smtps"), ("smtps", "smtp")])
def test_wrong_smtp_scheme_error_names_right_scheme(
    tls: tuple[ssl.SSLContext, ssl.SSLContext], used: str, needed: str
) -> None:
    transport = NotificationTransport(ManualClock(), lambda: tls[1], attempt_s=scaled(1.5))
    with mail_server(tls[0], is_tls_from_the_start=needed == "smtps") as receiver:
        mail = replace(MAIL, server=f"{used}://127.0.0.1:{receiver.port}")
        with pytest.raises(DeliveryFailed, match=f"use {needed}://"):
            run_async(transport.send(AlertFormat.MAIL, build_destination("mailto:a@example.org", mail), DOWN))


def test_https_receiver_is_reached_and_verified_through_proxy(tmp_path: Path) -> None:
    certificate = tmp_path / "server.pem"
    certificate.write_bytes(web_certificate("hooks.invalid"))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate)

    async def send(proxy: str, host: str = "hooks.invalid") -> str:
        transport = NotificationTransport(
            ManualClock(), lambda: ssl.create_default_context(cafile=certificate), proxies=ProxySettings(https=proxy)
        )
        return await transport.send(AlertFormat.JSON, build_destination(f"https://{host}/{TOKEN}"), DOWN)

    async def scenario() -> None:
        async with http_receiver(server) as receiver, http_proxy(receiver.port) as (port, heads):
            assert await send(f"http://ana:pw@127.0.0.1:{port}") == "200 ok"
            assert heads[0].startswith("CONNECT hooks.invalid:443 ")
            assert "Proxy-Authorization: Basic YW5hOnB3" in heads[0]
            assert "proxy-authorization" not in receiver.requests[0].headers
            with pytest.raises(DeliveryFailed, match="certificate is not trusted"):
                await send(f"127.0.0.1:{port}", "other.invalid")
        async with http_proxy(0, "407 Proxy Authentication Required") as (port, _):
            with pytest.raises(
                DeliveryFailed, match=r"^the proxy 127.0.0.1 returned status 407 for hooks.invalid:443$"
            ):
                await send(f"http://ana:pw@127.0.0.1:{port}")
        with pytest.raises(DeliveryFailed, match="the proxy's URL must have the form"):
            await send("socks5://127.0.0.1:1")

    run_async(scenario())


def test_http_receiver_is_reached_through_proxy() -> None:
    async def scenario() -> None:
        async with http_receiver() as proxy:
            transport = NotificationTransport(ManualClock(), proxies=ProxySettings(http=f"127.0.0.1:{proxy.port}"))
            await transport.send(AlertFormat.DISCORD, build_destination("http://hooks.invalid/a?b=c"), DOWN)
            assert proxy.requests[0].path == "http://hooks.invalid/a?b=c&wait=true"

    run_async(scenario())


def test_teams_delivery_fails_when_200_response_contains_error_message() -> None:
    async def scenario() -> None:
        async with http_receiver() as receiver:
            receiver.response_body = "Microsoft Teams endpoint returned HTTP error 429 with ContextId"
            with pytest.raises(DeliveryFailed, match="returned status 429"):
                await NotificationTransport(ManualClock()).send(
                    AlertFormat.TEAMS, build_destination(f"http://127.0.0.1:{receiver.port}/"), DOWN
                )

    run_async(scenario())


def test_receiver_with_hand_made_private_ca_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, certificate = tmp_path / "ca.pem", tmp_path / "server.pem"
    for path, content in zip((authority, certificate), make_minimal_chain("127.0.0.1"), strict=True):
        path.write_bytes(content)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate)

    async def send() -> str:
        async with http_receiver(server) as receiver:
            destination = build_destination(f"https://127.0.0.1:{receiver.port}/")
            return await NotificationTransport(ManualClock()).send(AlertFormat.JSON, destination, DOWN)

    with pytest.raises(DeliveryFailed, match="certificate is not trusted"):
        run_async(send())
    monkeypatch.setenv("SSL_CERT_FILE", str(authority))
    assert run_async(send()) == "200 ok"
