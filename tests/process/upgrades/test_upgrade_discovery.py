"""`swarmctl node upgrade` finds real nodes, and never runs or trusts a process that only looks like one."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.kit.bus.node_key import KEY_FILE, generate_key, save_key
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeCertificate
from swarmbus.kit.model.security.unlock_key import format_unlock_key
from swarmbus.operations.upgrade import discovery
from swarmbus.operations.upgrade.hosts import NodeUpgrader, create_upgrade_host
from swarmbus.operations.upgrade.plan import RunningNode
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl

pytestmark = pytest.mark.ci
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to create namespaces and change users")

UNPRIVILEGED_UID = 65534
# Listens on the supervisor socket if asked to, then starts a child that has an agent's command line.
IMPOSTOR = """
import os, socket, subprocess, sys
state, uid, listens = sys.argv[1], int(sys.argv[2]), sys.argv[3] == "True"
os.chdir(state + "/run")
if uid != os.getuid():
    os.setgid(uid)
    os.setuid(uid)
listener = socket.socket(socket.AF_UNIX)
if listens:
    listener.bind("supervisor.sock")
    listener.listen()
# A shell that reads an open pipe keeps running. `-m` is one of its options, and `swarmbus.agent` is its script.
subprocess.run([state + "/bin/python", "-m", "swarmbus.agent"], executable="/bin/sh")
"""


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with Swarm(tmp_path_factory.mktemp("real")) as swarm:
        yield swarm.start("n1")


@pytest.fixture
def state(real: SwarmNode) -> Iterator[Path]:
    """A state directory with the real node's certificate, and a "Python" that records when it is run."""
    with tempfile.TemporaryDirectory(prefix="sb-") as directory:
        state = Path(directory)
        for name in ("run", "bin", "certificates"):
            (state / name).mkdir(mode=0o700)
        shutil.copy(real.state_dir / "certificates" / "swarm-node.crt", state / "certificates")
        (state / "run" / "swarmbus.agent").write_text("echo started; read line\n")
        (state / "bin" / "python").write_text(f"#!/bin/sh\ntouch {state}/executed\n")
        (state / "bin" / "python").chmod(0o755)
        yield state


@contextmanager
def impostor(state: Path, *wrapper: str, uid: int = os.getuid(), listens: bool = True) -> Iterator[None]:
    for path in (state, *state.rglob("*")):
        os.lchown(path, uid, -1)
    command = [*wrapper, sys.executable, "-c", IMPOSTOR, str(state), str(uid), str(listens)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout.readline() == b"started\n"
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    assert not (state / "executed").exists()


def found_directories(node_id: str) -> list[str]:
    found = create_upgrade_host("").run_step("find", dict[str, RunningNode], nodes=[node_id])
    return [running.state_dir for running in found.values()]


def test_upgrade_dry_run_does_not_execute_binary_of_process_posing_as_agent(real: SwarmNode, state: Path) -> None:
    with impostor(state, listens=False):
        assert "n1: the node runs from a checkout" in real.swarmctl("node", "upgrade", "--dry-run", code=1)
        assert found_directories(real.status().node_id) == [str(real.state_dir)]


@needs_root
@pytest.mark.parametrize("namespace", [("--pid", "--fork"), ("--user", "--map-root-user")])
def test_discovery_skips_supervisor_in_container(real: SwarmNode, state: Path, namespace: tuple[str, ...]) -> None:
    with impostor(state, "unshare", *namespace):
        assert found_directories(real.status().node_id) == [str(real.state_dir)]


def test_discovery_skips_state_directory_that_others_can_write(real: SwarmNode, state: Path) -> None:
    state.chmod(0o777)
    with impostor(state):
        assert found_directories(real.status().node_id) == [str(real.state_dir)]


def test_upgrade_fails_when_two_processes_claim_same_node_id(real: SwarmNode, state: Path) -> None:
    with impostor(state):
        done = run_swarmctl("-s", real.control_socket, "node", "upgrade", "--dry-run")
    assert done.returncode != 0
    assert "two processes claim to be node" in done.stderr
    assert str(state) in done.stderr


@needs_root
@pytest.mark.parametrize("is_locked", [False, True])
@pytest.mark.parametrize("has_key", [False, True])
def test_upgrade_trusts_process_of_another_user_only_if_it_holds_private_key_of_node(
    state: Path, is_locked: bool, has_key: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmbus.operations.upgrade.hosts.third_party_entries", dict)  # Hashing them takes seconds.
    key, unlock_key = generate_key(), secrets.token_bytes(32)
    node = Node(id=NodeId("abc"), certificate=NodeCertificate(public_key=key.public))
    (state / "certificates" / "swarm-node.crt").write_text(
        "-----BEGIN CERTIFICATE-----\nYWJj\n-----END CERTIFICATE-----"
    )
    stored, locked_with = (key, unlock_key) if has_key else (generate_key(), secrets.token_bytes(32))
    save_key(state / "certificates" / KEY_FILE, stored, (locked_with,) if is_locked else ())
    fleet = NodeUpgrader(user="", package="", report=print, unlock_key=format_unlock_key(unlock_key))
    # A node that passes authentication fails the next check, because the fixture has no virtual environment.
    expected = "not installed in a virtual environment" if has_key else "doesn't have that node's private key"
    with impostor(state, uid=UNPRIVILEGED_UID), pytest.raises(FailedPrecondition, match=expected):
        fleet.locate_hosts([node])


def test_x25519_public_key_derivation_matches_cryptography_library() -> None:
    for key in (generate_key() for _ in range(20)):
        assert discovery.x25519_public_key(key.secret) == key.public, key.secret.hex()


@needs_root
def test_discovery_does_not_read_files_that_node_user_cannot_read(state: Path) -> None:
    private = state / "lib" / "python3.11" / "site-packages" / "swarmbus" / "private"
    private.parent.mkdir(parents=True)
    save_key(state / "certificates" / KEY_FILE, generate_key(), unlock_keys=())
    (state / "certificates" / "swarm-node.crt").write_text("-----BEGIN CERTIFICATE-----\nYWJj\n-----END")
    with impostor(state, uid=UNPRIVILEGED_UID):
        assert found_directories("abc") == [str(state)]
        private.touch(mode=0o600)
        assert found_directories("abc") == []
