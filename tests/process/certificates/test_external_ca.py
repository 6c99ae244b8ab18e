"""Tests a cluster with an external root CA, using the bundled signer or CFSSL.

The tests cover bootstrapping with the external root, rotating to another root, and rotating back.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.kit.bus.identity import load_identity
from swarmbus.kit.model.objects import RootCa
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(150)


@pytest.fixture
def signer(tmp_path: Path) -> Iterator[str]:
    with run_signer(tmp_path) as value:
        yield value


@contextmanager
def run_signer(tmp_path: Path) -> Iterator[str]:
    """Run the signer as documented, and yield its ``--external-ca`` value."""
    command = (sys.executable, "examples/external_ca/signer.py", "--listen", "127.0.0.1:0")
    files = ("--dir", str(tmp_path / "ca"), "--auth-key-file", str(tmp_path / "secret"))
    with subprocess.Popen([*command, *files], cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        url = process.stdout.readline().split()[-1]
        try:
            yield f"protocol=cfssl,url={url}authsign,cacert={tmp_path}/ca/root.pem,authkey={tmp_path}/secret"
        finally:
            process.terminate()


CFSSL = shutil.which("cfssl")
SECRET = "00112233445566778899aabbccddeeff"
CFSSL_CONFIG = {
    "signing": {
        "default": {"expiry": "24h"},
        "profiles": {
            "CA": {
                "usages": ["cert sign", "crl sign"],
                "expiry": "43800h",
                "ca_constraint": {"is_ca": True, "max_path_len": 1},
                "auth_key": "swarm",
            }
        },
    },
    "auth_keys": {"swarm": {"type": "standard", "key": SECRET}},
}


@pytest.fixture
def cfssl(tmp_path: Path) -> Iterator[str]:
    """Run a CFSSL server with its own root, and yield its ``--external-ca`` value."""
    if CFSSL is None:
        pytest.skip("the package golang-cfssl is not installed")
    for name, content in (
        ("config", CFSSL_CONFIG),
        ("root-request", {"CN": "outside", "key": {"algo": "ecdsa", "size": 256}, "ca": {"expiry": "87600h"}}),
        ("server-request", {"CN": "signer", "key": {"algo": "ecdsa", "size": 256}, "hosts": ["127.0.0.1"]}),
    ):
        (tmp_path / f"{name}.json").write_text(json.dumps(content))
    (tmp_path / "secret").write_text(SECRET)
    _make_certificate(tmp_path, "root", "-initca")
    _make_certificate(tmp_path, "server", "-ca=root.pem", "-ca-key=root.key")
    port = free_port()
    files = ("-config=config.json", "-ca=root.pem", "-ca-key=root.key", "-tls-cert=server.pem", "-tls-key=server.key")
    with subprocess.Popen(
        [CFSSL, "serve", "-address=127.0.0.1", f"-port={port}", *files], cwd=tmp_path, stderr=subprocess.PIPE, text=True
    ) as server:
        assert server.stderr is not None
        assert any("Now listening" in line for line in server.stderr), "cfssl exited before it started listening"
        url = f"https://127.0.0.1:{port}/api/v1/cfssl/authsign"
        yield f"protocol=cfssl,url={url},cacert={tmp_path}/root.pem,authkey={tmp_path}/secret"
        server.terminate()


def _make_certificate(directory: Path, name: str, *options: str) -> None:
    command = [str(CFSSL), "gencert", "-loglevel=5", *options, f"{name}-request.json"]
    made = json.loads(subprocess.run(command, cwd=directory, capture_output=True, check=True).stdout)
    (directory / f"{name}.pem").write_text(made["cert"])
    (directory / f"{name}.key").write_text(made["key"])


def root_of(node: SwarmNode) -> RootCa:
    with node.client() as client:
        return client.clusters.get().root_ca


def trusts_root(node: SwarmNode, root: bytes) -> bool:
    identity = load_identity(node.state_dir / "certificates")
    return identity.roots == root


def test_cluster_rotates_from_external_root_ca_to_internal_ca_and_back(tmp_path: Path, signer: str) -> None:
    with Swarm(tmp_path) as swarm:
        first = swarm.start("n1", "--external-ca", signer, "--default-addr-pool", "10.77.0.0/16")
        external_root = (tmp_path / "ca" / "root.pem").read_bytes()
        assert root_of(first).ca_cert == external_root
        assert not list((first.state_dir / "certificates").glob("*root-ca.[kw]*")), "no root key file may remain"
        output = first.swarmctl("cluster", "inspect")
        assert "/api/v1/cfssl/authsign" in output
        assert "10.77.0.0/16" in output
        assert (tmp_path / "secret").read_text() not in first.swarmctl("cluster", "inspect", "--format", "{{json .}}")
        worker = swarm.join("n2")
        assert trusts_root(worker, external_root)

        assert "--remove-external-ca" in first.swarmctl("cluster", "rotate-ca", code=1)
        first.swarmctl("cluster", "rotate-ca", "--remove-external-ca")
        nodes = (first, worker)
        wait_until(
            lambda: root_of(first).rotation is None and root_of(first).ca_cert != external_root,
            "the cluster has rotated away from the external root",
            60,
        )
        own = root_of(first).ca_cert
        wait_until(lambda: all(trusts_root(node, own) for node in nodes), "every node trusts the new root")

        certificate = str(tmp_path / "ca" / "root.pem")
        unreachable_ca = "protocol=cfssl,url=https://127.0.0.1:1/"
        error = first.swarmctl(
            "cluster", "rotate-ca", "--ca-cert", certificate, "--external-ca", unreachable_ca, code=1
        )
        assert "Connect call failed" in error
        assert "Connect call failed" in first.swarmctl("cluster", "inspect")
        first.swarmctl("cluster", "rotate-ca", "--ca-cert", certificate, "--external-ca", signer)
        wait_until(
            lambda: root_of(first).rotation is None and root_of(first).ca_cert == external_root,
            "the node has rejoined",
            60,
        )
        wait_until(lambda: all(trusts_root(node, external_root) for node in nodes), "every node trusts the new root")
        late = swarm.join("n3", via=first)
        assert trusts_root(late, external_root)


def test_rotation_replaces_external_root_and_keeps_external_ca(tmp_path: Path, signer: str) -> None:
    """These are the steps for a compromised manager, with a first attempt while the new signer is down."""
    (tmp_path / "new").mkdir()
    with Swarm(tmp_path) as swarm, run_signer(tmp_path / "new") as new_signer:
        node = swarm.start("n1", "--external-ca", signer)
        old, new = tmp_path / "ca" / "root.pem", tmp_path / "new" / "ca" / "root.pem"
        rotate = ("cluster", "rotate-ca", "--ca-cert")

        def list_signer_roots() -> list[bytes]:
            with node.client() as client:
                return [each.ca_cert for each in client.clusters.get().spec.ca.external_cas]

        assert "already" in node.swarmctl(*rotate, str(old), "--external-ca", signer, code=1)
        down = "protocol=cfssl,url=https://127.0.0.1:1/"
        assert "blocked" in node.swarmctl(*rotate, str(new), "--external-ca", down, code=1)
        node.swarmctl("cluster", "rotate-ca", "--abort")
        assert list_signer_roots() == [old.read_bytes()]
        node.swarmctl(*rotate, str(new), "--external-ca", new_signer)
        node.swarmctl("cluster", "update", "--rotate-join-token", "worker", "--rotate-join-token", "manager")
        wait_until(lambda: root_of(node).ca_cert == new.read_bytes(), "the cluster uses the new root", 60)
        assert list_signer_roots() == [new.read_bytes()]


@pytest.mark.system
def test_cfssl_server_issues_cluster_certificates(tmp_path: Path, cfssl: str) -> None:
    with Swarm(tmp_path) as swarm:
        first = swarm.start("n1", "--external-ca", cfssl)
        external_root = (tmp_path / "root.pem").read_bytes()
        assert root_of(first).ca_cert.split() == external_root.split()
        assert trusts_root(swarm.join("n2"), root_of(first).ca_cert)
