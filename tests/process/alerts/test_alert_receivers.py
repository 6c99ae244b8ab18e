"""Tests alert delivery to real ntfy and Alertmanager servers, and to a mail server that requires a password and TLS."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.alerts.core.notifications import AlertNotification
from swarmbus.features.alerts.messages import AlertDestination
from swarmbus.features.alerts.records import AlertFormat
from swarmbus.features.alerts.shell.alert_delivery import NotificationTransport
from swarmbus.features.alerts.shell.failures import PartlyDelivered
from swarmbus.kit.model.cluster_specs import MailConfig
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.nodes.timers import SHORT_ALERT_CHECK
from tests.support.running import run_async
from tests.support.third_party.servers import fetch_text, running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

HOST = "127.0.0.1"
WEB = ("service", "create", "--name", "web", "--driver", "process", "--restart-delay", "1s", "--detach")
FAILS = ("--", "sh", "-c", "echo no FLAG is set; exit 3")
WHEN = ("--after", "2s", "--kind", "service")


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The mail server's certificate, which the node trusts."""
    path = tmp_path_factory.mktemp("mail") / "mail.pem"
    path.write_bytes(web_certificate("localhost"))
    return path


@pytest.fixture(scope="module")
def shared_node(certificate: Path) -> Iterator[SwarmNode]:
    with Swarm(certificate.parent, {"SSL_CERT_FILE": str(certificate)}, timers=SHORT_ALERT_CHECK) as swarm:
        node = swarm.start("n1")
        password = certificate.with_name("password")
        password.write_text("hush")
        node.swarmctl("secret", "create", "smtp-password", str(password))
        yield node


@pytest.fixture
def node(shared_node: SwarmNode) -> Iterator[SwarmNode]:
    """A node without alerts or services."""
    yield shared_node
    for alert in json.loads(shared_node.swarmctl("alert", "ls", "--json")):
        shared_node.swarmctl("alert", "rm", alert["name"])
    for service in shared_node.swarmctl("service", "ls", "-q").split():
        shared_node.swarmctl("service", "rm", service)
    wait_until(lambda: "web" not in run_swarmctl("-s", shared_node.control_socket, "why").stdout, "the issue is gone")


def test_ntfy_receives_alert_with_title_and_priority(tmp_path: Path, node: SwarmNode) -> None:
    http_address = f"{HOST}:{free_port()}"
    options = (
        "--listen-http",
        http_address,
        "--base-url",
        f"http://{http_address}",
        "--cache-file",
        str(tmp_path / "cache.db"),
    )
    options += ("--visitor-request-limit-exempt-hosts", HOST)  # this test polls frequently
    with running(tmp_path, "ntfy", "serve", "--config", "/dev/null", *options):
        wait_until(lambda: fetch_text(f"http://{http_address}/v1/health"), "ntfy responds")
        node.swarmctl("alert", "create", "phone", "--to", f"http://{http_address}/site", "--format", "ntfy", *WHEN)
        assert "delivered: 200" in node.swarmctl("alert", "test", "phone")
        node.swarmctl(*WEB, *FAILS)

        def received() -> list[Mapping[str, Any]]:
            return [
                json.loads(line) for line in (fetch_text(f"http://{http_address}/site/json?poll=1") or "").splitlines()
            ]

        wait_until(lambda: len(received()) > 1, "ntfy has received the alert")
        test, alert = received()[:2]
        assert "this is a test" in test["title"] + test["message"]
        assert alert["priority"] == 4
        assert "service web runs 0 of 1 task" in alert["title"] + alert["message"]
        assert "no FLAG is set" in alert["message"]


@pytest.mark.parametrize("scheme", ["smtps", "smtp"])
def test_mail_server_receives_alert_from_authenticated_sender(
    tmp_path: Path, node: SwarmNode, certificate: Path, scheme: str
) -> None:
    """Covers both implicit TLS and STARTTLS."""
    http_address, smtp_address = f"{HOST}:{free_port()}", f"{HOST}:{free_port()}"
    (tmp_path / "users").write_text("swarm:hush\n")
    options = (
        "--listen",
        http_address,
        "--smtp",
        smtp_address,
        "--smtp-auth-file",
        str(tmp_path / "users"),
        "--disable-version-check",
    )
    tls = ("--smtp-tls-cert", str(certificate), "--smtp-tls-key", str(certificate))
    only = "--smtp-require-tls" if scheme == "smtps" else "--smtp-require-starttls"
    with running(tmp_path, "mailpit", *options, *tls, only):
        wait_until(lambda: fetch_text(f"http://{http_address}/api/v1/info"), "the mail server responds")
        server = ("--mail-server", f"{scheme}://swarm@localhost:{smtp_address.partition(':')[2]}")
        sender = ("--mail-from", "swarm@example.org", "--mail-password-secret", "smtp-password")
        node.swarmctl("cluster", "update", *server, *sender)
        node.swarmctl("alert", "create", "oncall", "--to", "mailto:ops@example.org", *WHEN)
        node.swarmctl(*WEB, *FAILS)

        def mails() -> list[Mapping[str, Any]]:
            return json.loads(fetch_text(f"http://{http_address}/api/v1/messages") or "{}").get("messages", [])  # type: ignore[no-any-return]

        wait_until(mails, "the email has arrived")
        (mail,) = mails()
        assert [each["Address"] for each in mail["To"]] == ["ops@example.org"]
        assert "web" in mail["Subject"]
        text = json.loads(fetch_text(f"http://{http_address}/api/v1/message/{mail['ID']}") or "")["Text"]
        assert "no FLAG is set" in text


def test_alertmanager_receives_alert_with_labels(tmp_path: Path, node: SwarmNode) -> None:
    http_address = f"{HOST}:{free_port()}"
    (tmp_path / "config").write_text("route: {receiver: nobody}\nreceivers: [{name: nobody}]\n")
    options = (
        f"--config.file={tmp_path}/config",
        f"--storage.path={tmp_path}/data",
        f"--web.listen-address={http_address}",
    )
    command = ("prometheus-alertmanager", *options, "--cluster.listen-address=")
    with running(tmp_path, *command):
        wait_until(lambda: fetch_text(f"http://{http_address}/-/ready"), "Alertmanager responds")

        def known() -> list[Mapping[str, Any]]:
            return json.loads(fetch_text(f"http://{http_address}/api/v2/alerts") or "[]")  # type: ignore[no-any-return]

        node.swarmctl("alert", "create", "am", "--to", f"http://{http_address}/api/v2/alerts", *WHEN)
        node.swarmctl(*WEB, *FAILS)
        wait_until(known, "Alertmanager has received the alert")
        (alert,) = known()
        assert "web" in json.dumps(alert["labels"])
        assert "no FLAG is set" in json.dumps(alert["annotations"])


OUTAGE = AlertNotification(
    firing=tuple(
        Issue(
            kind="service",
            id=f"s{n}",
            name=f"s{n}",
            severity="bad",
            text=f"s{n} 失败",
            last_log_lines="无法连接到数据库" * 40,
        )
        for n in range(9)
    )
)


def send(kind: AlertFormat, address: str, message: AlertNotification, mail_server: str = "") -> None:
    mail = MailConfig(server=mail_server, sender="swarm@example.org")
    to = AlertDestination(address=address, cluster_name="default", mail=mail, password="")
    run_async(NotificationTransport(SystemClock()).send(kind, to, message))


@pytest.mark.parametrize(("limit", "expected"), [("4096", "s8"), ("1024", "run `swarmctl why`")])
def test_ntfy_accepts_large_outage_with_multibyte_output(tmp_path: Path, limit: str, expected: str) -> None:
    """A server with a lower limit than the default gets the short form."""
    address = f"{HOST}:{free_port()}"
    options = ("--config", "/dev/null", "--listen-http", address, "--message-size-limit", limit)
    with running(tmp_path, "ntfy", "serve", *options, "--visitor-request-limit-exempt-hosts", HOST):
        wait_until(lambda: fetch_text(f"http://{address}/v1/health"), "ntfy responds")
        send(AlertFormat.NTFY, f"http://{address}/site", OUTAGE)
        received = json.loads(wait_until(lambda: fetch_text(f"http://{address}/site/json?poll=1"), "ntfy lists it"))
    assert received["title"] == "s0 失败, and 8 more"
    assert expected in received["message"]


@pytest.mark.parametrize(("scheme", "option"), [("smtp", "--smtp-require-starttls"), ("smtps", "--smtp-require-tls")])
def test_local_mail_relay_with_self_signed_certificate_gets_alert(tmp_path: Path, scheme: str, option: str) -> None:
    address, smtp_address = f"{HOST}:{free_port()}", f"{HOST}:{free_port()}"
    certificate = tmp_path / "mail.pem"
    certificate.write_bytes(web_certificate("relay.example.org"))
    options = ("--listen", address, "--smtp", smtp_address, "--disable-version-check", "--smtp-disable-rdns", option)
    tls = ("--smtp-tls-cert", str(certificate), "--smtp-tls-key", str(certificate))
    with running(tmp_path, "mailpit", *options, *tls, "--smtp-allowed-recipients", "^ops@"):
        wait_until(lambda: fetch_text(f"http://{address}/api/v1/info"), "the mail server responds")
        with pytest.raises(PartlyDelivered, match="for gone@example"):
            send(AlertFormat.MAIL, "mailto:ops@example.org,gone@example.org", OUTAGE, f"{scheme}://{smtp_address}")
        received = json.loads(wait_until(lambda: fetch_text(f"http://{address}/api/v1/message/latest"), "it is listed"))
    assert received["Subject"] == "s0 失败, and 8 more"
    assert "无法连接到数据库" in received["Text"]


def test_alertmanager_keeps_no_stale_warning_after_issue_becomes_critical(tmp_path: Path) -> None:
    address = f"{HOST}:{free_port()}"
    (tmp_path / "config").write_text("route: {receiver: nobody}\nreceivers: [{name: nobody}]\n")
    options = (f"--config.file={tmp_path}/config", f"--storage.path={tmp_path}/data", f"--web.listen-address={address}")
    url, critical = f"http://{address}/api/v2/alerts", OUTAGE.firing[0]
    warning = replace(critical, severity="warn")
    with running(tmp_path, "prometheus-alertmanager", *options, "--cluster.listen-address="):
        wait_until(lambda: fetch_text(f"http://{address}/-/ready"), "Alertmanager responds")
        for message, active in (
            (AlertNotification(firing=(warning,)), ["warning"]),
            (AlertNotification(firing=(critical,), superseded=(warning,)), ["critical"]),
            (AlertNotification(over=(critical,)), []),
        ):
            send(AlertFormat.ALERTMANAGER_API, url, message)
            assert [each["labels"]["severity"] for each in json.loads(fetch_text(url) or "")] == active
