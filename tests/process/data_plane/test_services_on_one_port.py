"""Tests two services that share a port in a real cluster, with certificates from the store.

The tests cover each node's responses, and the changes that need no new task.
"""

from __future__ import annotations

import http.client
import ssl
import sys
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509

from swarmbus.client.blocking import BlockingClient
from swarmbus.client.build import service_spec
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.specs import Annotations, SecretSpec, ServiceSpec
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.swarm import Swarm
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

TASK = ROOT / "tests/support/programs/web_task.py"
ADDRESSES = ("127.0.0.1", "127.0.0.2")


def site(name: str, *options: str) -> ServiceSpec:
    """Return a single-task service that responds with its name."""
    command = (sys.executable, str(TASK), "{{.Task.Port}}", name)
    return service_spec(name, command=command, ports=[",".join(("target=80", *options))], replicas=1)


def secret(*names: str) -> SecretSpec:
    return SecretSpec(annotations=Annotations(name=names[0]), data=web_certificate(*names))


class Site(http.client.HTTPSConnection):
    """An HTTPS connection to a node that uses a given host name."""

    def __init__(self, address: str, port: int, name: str) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        super().__init__(address, port, timeout=scaled(10.0), context=context)
        self._name, self._tls_context = name, context

    def connect(self) -> None:
        """Connect, using the host name instead of the address for SNI."""
        http.client.HTTPConnection.connect(self)
        self.sock = self._tls_context.wrap_socket(self.sock, server_hostname=self._name)

    def fetch(self) -> tuple[int, str]:
        """Send a request, and return the response's status and body."""
        self.request("GET", "/", headers={"Host": self._name})
        response = self.getresponse()
        return response.status, response.read().decode().strip()

    def certificate_names(self) -> list[str]:
        """Return the DNS names in the server's certificate."""
        self.connect()
        data = self.sock.getpeercert(binary_form=True)
        assert data is not None
        names = x509.load_der_x509_certificate(data).extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return names.value.get_values_for_type(x509.DNSName)


def responds_with(address: str, port: int, name: str, text: str) -> bool:
    connection = Site(address, port, name)
    try:
        return connection.fetch() == (200, text)
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()


def served_certificate_names(address: str, port: int, name: str) -> list[str]:
    connection = Site(address, port, name)
    try:
        return connection.certificate_names()
    finally:
        connection.close()


def is_new(address: str, port: int) -> bool:
    return served_certificate_names(address, port, "a.example") == ["a.example", "new.example"]


def tasks_of(client: BlockingClient, name: str) -> set[str]:
    return {task.id for task in client.services.tasks(name)}


def test_services_share_tls_port_and_certificates_rotate_without_restarting_tasks(tmp_path: Path) -> None:
    port = free_port()
    with Swarm(tmp_path) as swarm:
        first = swarm.node("n1")
        first.start()
        second = swarm.joining("n2")
        second.remote_api = free_remote_api(ADDRESSES[1])
        second.start()
        with first.client() as client:
            client.secrets.create(secret("a.example"))
            client.secrets.create(secret("b.example"))
            published = f"published={port}"
            client.services.create(site("a", published, "host=a.example", "tls-secret=a.example"))
            client.services.create(site("b", published, "host=b.example", "tls-secret=b.example"))
            for name in ("a", "b"):
                client.services.wait(name, timeout_s=scaled(30.0))
            for address in ADDRESSES:
                for name in ("a", "b"):
                    responds = partial(responds_with, address, port, f"{name}.example", name)
                    wait_until(responds, f"{address} responds for {name}")
                    assert served_certificate_names(address, port, f"{name}.example") == [f"{name}.example"]

            before = tasks_of(client, "a")
            client.secrets.rotate("a.example", web_certificate("a.example", "new.example"))
            for address in ADDRESSES:
                renewed = partial(is_new, address, port)
                wait_until(renewed, f"{address} serves the new certificate")
            assert tasks_of(client, "a") == before

            with pytest.raises(SwarmError, match="already published by service 'a'"):
                client.services.create(site("c", published, "host=A.example", "tls-secret=a.example"))
            with pytest.raises(SwarmError, match="used by service a"):
                client.secrets.remove("a.example")
