"""Orders certificates for published ports from a real ACME server on loopback, with a leader change after every step."""

from __future__ import annotations

import asyncio
import json
import random
import ssl
import sys
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest
from cryptography import x509
from msgspec.structs import replace

from swarmbus.ca.shell.certificate_orders import CertificateOrderWorker
from swarmbus.ca.shell.store import CaStore
from swarmbus.client.client import Client
from swarmbus.dispatcher.core.control.secrets_configs import (
    create_secret_or_config,
    rotate_secret_or_config,
    update_secret_or_config,
)
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.gateway.shell.acme_tls_alpn import create_challenge_certificate
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.secrets_configs import Rotation
from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
from swarmbus.kit.model.ids import ClusterId, ServiceId
from swarmbus.kit.model.objects import Cluster, Secret
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.specs import SecretSpec
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Op, Transaction, build_remove_op, build_update_op, create
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.hosts.ports import free_port
from tests.support.running import run_async, tls_server
from tests.support.third_party.pebble import Pebble, pebble
from tests.support.waiting import eventually, scaled
from tests.unit.ca.test_certificate_orders import NOW, site

HOST = "shop.example.org"


class Swarm:
    """The store, the control API for secrets, and a web server that serves challenges as gateways do."""

    def __init__(self) -> None:
        self.store = OneMemberStore()
        self.secrets = self
        self.dns_drivers = Path("/nowhere")
        self.request_count = 0

    def write(self, *ops: Op) -> None:
        state = self.store.state
        result, changes = state.apply(Transaction(client="t", sequence=state.version + 1, at=1.0, ops=ops))
        assert result.conflict is None
        self.store.record(changes)

    @property
    def cluster(self) -> Cluster:
        assert self.store.state.cluster is not None
        return self.store.state.cluster

    async def create(self, spec: SecretSpec) -> Secret:
        result = create_secret_or_config(self.store.state, SECRETS, spec, "", f"s{self.store.state.version}")
        self.write(*result.ops)
        return cast("Secret", result.obj)

    async def rotate(self, ref: str, data: bytes) -> Rotation:
        state = self.store.state
        result, _ = rotate_secret_or_config(state, SECRETS, ref, data, "", f"s{state.version}", 1.0)
        self.write(*result.ops)
        return Rotation(secret=cast("Secret", result.obj))

    async def update(self, ref: str, change: object) -> None:
        secret = self.newest
        assert callable(change)
        self.write(
            *update_secret_or_config(self.store.state, SECRETS, ref, secret.meta.version, change(secret.spec)).ops
        )

    @property
    def newest(self) -> Secret:
        return next(each for each in self.store.state.secrets.values() if each.superseded_by is None)

    async def serve_challenge(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        path = (await reader.readline()).split()[1].decode()
        self.request_count += 1
        challenges = {path: text for order in self.cluster.certificate_orders for path, text in order.answers.items()}
        text = challenges.get(path, "nobody knows")
        writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(text)}\r\nConnection: close\r\n\r\n{text}".encode())
        await writer.drain()
        writer.close()


@asynccontextmanager
async def swarm(authority: Pebble, http_port: int) -> AsyncIterator[tuple[Swarm, CaStore]]:
    bus = MemoryBus(MemoryNetwork(), process="ca")
    harness = Swarm()
    acme = AcmeConfig(directory=authority.directory, contact="ops@example.org")
    harness.write(create(Cluster(id=ClusterId("c"), spec=ClusterSpec(acme=acme))), create(site("shop", HOST)))
    await harness.store.open(bus, "raft.sock")
    runtime = AppDependencies(
        process="ca", clock=SystemClock(), ids=SeededIds(1), rng=random.Random(1), bus=bus, node=None
    )  # type: ignore[arg-type]
    store = CaStore(runtime, "raft.sock", (Table.CLUSTER, Table.SERVICE, Table.SECRET))
    server = await asyncio.start_server(harness.serve_challenge, "127.0.0.1", http_port)
    async with TaskOwner("test") as tasks:
        store.start(tasks)
        await eventually(lambda: store.leader_view is not None)
        yield harness, store
    server.close()
    await store.close()
    await harness.store.close()
    await bus.close()


async def run_one_step(harness: Swarm, store: CaStore) -> None:
    """Run one step as a new leader that has only the stored state."""
    worker = CertificateOrderWorker(
        SystemClock(), store, cast("Client", harness), timeout_s=5.0, dns_drivers=harness.dns_drivers
    )
    await worker.advance_due_orders()
    await store.read_consistent_view()


@pytest.mark.system
def test_certificate_is_ordered_once_and_renewed_across_leaders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with swarm(authority, port) as (harness, store):
            while not harness.store.state.secrets:
                await run_one_step(harness, store)
            assert harness.newest.spec.annotations.labels == {ORDERED_FROM: authority.directory}
            leaf = x509.load_pem_x509_certificate(harness.newest.spec.data)
            names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            assert names.get_values_for_type(x509.DNSName) == [HOST]
            await run_one_step(harness, store)
            assert harness.cluster.certificate_orders == (), "the order must be complete"

            elsewhere = replace(harness.newest.spec.annotations, labels={ORDERED_FROM: "https://127.0.0.1:1/"})
            harness.write(
                build_update_op(replace(harness.newest, spec=replace(harness.newest.spec, annotations=elsewhere)))
            )
            await store.read_consistent_view()
            while harness.newest.number == 1 or harness.newest.spec.annotations == elsewhere:
                await run_one_step(harness, store)
            assert harness.newest.number == 2
        assert (tmp_path / "pebble.log").read_text().count("Issued certificate serial") == 2

    port = free_port()
    with pebble(tmp_path, http_port=port, environment={"PEBBLE_WFE_NONCEREJECT": "30"}) as authority:
        for name, value in authority.environment.items():
            monkeypatch.setenv(name, value)
        run_async(scenario())


async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


@pytest.mark.system
def test_tls_alpn_challenge_is_used_when_port_80_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with swarm(authority, free_port()) as (harness, store):
            await eventually(lambda: store.leader_view is not None)
            tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls_context.set_alpn_protocols(["acme-tls/1"])
            async with tls_server(hang_up, tls_context, port=port):
                while not harness.store.state.secrets:
                    await run_one_step(harness, store)
                    for order in harness.cluster.certificate_orders:
                        if HOST in order.answers:
                            (tmp_path / "proof.pem").write_text(
                                create_challenge_certificate(HOST, order.answers[HOST], NOW)
                            )
                            tls_context.load_cert_chain(tmp_path / "proof.pem")
            assert harness.request_count == 0

    port = free_port()
    with pebble(tmp_path, http_port=free_port(), tls_port=port) as authority:
        for name, value in authority.environment.items():
            monkeypatch.setenv(name, value)
        run_async(scenario())


DRIVER = """#!{python}
import json, sys, urllib.request
wish = json.load(sys.stdin)
record = {{"host": wish["name"] + ".", "value": wish["text"]}}
step = {{"set": "set-txt", "remove": "clear-txt"}}[sys.argv[1]]
urllib.request.urlopen("{names}/" + step, json.dumps(record).encode(), 5)
with open("{log}", "a") as log:
    print(sys.argv[1], wish["name"], wish["text"], file=log)
print(1)
"""


@pytest.mark.system
def test_dns_driver_validates_wildcard_and_removes_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with swarm(authority, free_port()) as (harness, store):
            acme = replace(harness.cluster.spec.acme, dns_driver="zone")
            harness.write(
                build_remove_op(harness.store.state.services[ServiceId("shop")]),
                create(site("all", "*.example.org")),
                build_update_op(replace(harness.cluster, spec=ClusterSpec(acme=acme))),
            )
            harness.dns_drivers = tmp_path
            while not harness.store.state.secrets:
                await run_one_step(harness, store)
            await run_one_step(harness, store)
            assert harness.newest.spec.annotations.name == "wildcard.example.org"
            assert harness.cluster.certificate_orders == (), "the order must be complete"
        steps = [line.split() for line in (tmp_path / "zone.log").read_text().splitlines()]
        assert [(step, name) for step, name, _ in steps] == [
            ("set", "_acme-challenge.example.org"),
            ("remove", "_acme-challenge.example.org"),
        ]
        assert steps[0][2] == steps[1][2]

    with pebble(tmp_path, http_port=free_port(), tls_port=free_port()) as authority:
        program = tmp_path / "zone"
        program.write_text(DRIVER.format(python=sys.executable, names=authority.names, log=tmp_path / "zone.log"))
        program.chmod(0o755)
        for name, value in authority.environment.items():
            monkeypatch.setenv(name, value)
        run_async(scenario())


@pytest.mark.system
def test_domain_pointing_to_wrong_address_does_not_block_other_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with swarm(authority, port) as (harness, store):
            harness.write(
                build_update_op(
                    replace(site("shop", HOST, gone), meta=harness.store.state.services[ServiceId("shop")].meta)
                )
            )
            await store.read_consistent_view()
            while not harness.store.state.secrets:
                await run_one_step(harness, store)
            leaf = x509.load_pem_x509_certificate(harness.newest.spec.data)
            names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            assert names.get_values_for_type(x509.DNSName) == [HOST]
            await run_one_step(harness, store)
            (order,) = harness.cluster.certificate_orders
            assert (order.names, gone in order.problem) == ((HOST, gone), True), (
                "the order must report the problem and be retried"
            )
            assert order.not_before > SystemClock().wall()
            harness.write(
                build_update_op(replace(harness.cluster, certificate_orders=(replace(order, not_before=0.0),)))
            )
            await store.read_consistent_view()
            while harness.cluster.certificate_orders[0].failures == order.failures:
                await run_one_step(harness, store)
            assert harness.newest.number == 1, "the existing certificate must be reused"

    gone, port = "www.shop.example.org", free_port()
    with pebble(tmp_path, http_port=port) as authority:
        request = json.dumps({"host": gone, "addresses": ["127.0.0.2"]}).encode()
        urllib.request.urlopen(f"{authority.names}/add-a", request, timeout=scaled(30)).close()
        for name, value in authority.environment.items():
            monkeypatch.setenv(name, value)
        run_async(scenario())


@pytest.mark.system
def test_acme_validation_error_is_stored_with_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with swarm(authority, free_port()) as (harness, store):
            while not any(order.not_before > SystemClock().wall() for order in harness.cluster.certificate_orders):
                await run_one_step(harness, store)
            (order,) = harness.cluster.certificate_orders
            assert HOST in order.problem
            assert order.failures == 2, "validation must fail on both ports"
            assert harness.request_count == 0

    with pebble(tmp_path, http_port=free_port(), tls_port=free_port()) as authority:
        for name, value in authority.environment.items():
            monkeypatch.setenv(name, value)
        run_async(scenario())
