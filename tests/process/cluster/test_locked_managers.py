"""Tests autolock: a starting manager waits for the unlock key, accepts the right key, and is unaffected by a wrong one."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from swarmbus.ca.shell.crypto import RootCaSigner, create_root_ca
from swarmbus.ca.shell.keystore import RootCaKeystore
from swarmbus.kit.bus.identity import save_key_and_certificate
from swarmbus.kit.bus.node_key import generate_key, load_key
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.security.unlock_key import format_unlock_key, parse_unlock_key
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.encrypted_key_file import KEY_BYTES, decrypt_keys, is_encrypted
from tests.support.nodes.swarm import SUPERVISOR, Swarm, SwarmNode, clean_environment, run_supervisor
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(150)]
WRONG_KEY = format_unlock_key(bytes(range(32)))


def unlock(node: SwarmNode, key: str) -> tuple[int, str]:
    """Pass a key on standard input, as a script would. Return the exit code and the error output."""
    done = subprocess.run(
        [*SUPERVISOR, "unlock", "--state-dir", str(node.state_dir)],
        env=clean_environment(), cwd=ROOT, input=f"{key}\n", capture_output=True, text=True, timeout=scaled(60), check=False,
    )  # fmt: skip
    assert key not in done.stdout + done.stderr, "the output must not contain the key"
    return done.returncode, done.stderr


def data_key(node: SwarmNode) -> bytes:
    return (node.state_dir / "raft" / "data.key").read_bytes()


def node_key(node: SwarmNode) -> bytes:
    return (node.state_dir / "certificates" / "swarm-node.key").read_bytes()


def is_encrypted_with(node: SwarmNode, unlock_key: str) -> bool:
    key = parse_unlock_key(unlock_key)
    try:
        decrypt_keys(data_key(node), key)
        load_key(node.state_dir / "certificates" / "swarm-node.key", (key,))
    except SwarmError:
        return False
    return True


def is_locked(node: SwarmNode) -> bool:
    """Return whether a node is waiting for its key, with no processes running."""
    status = node.status()
    return status.state == "locked" and not status.processes


def responds(node: SwarmNode) -> bool:
    try:
        with node.client() as client:
            return bool(client.nodes.list())
    except SwarmError:
        return False


def restart_locked(node: SwarmNode) -> None:
    node.stop()
    node.start(wait=False)
    node.wait_log("node is locked")
    assert is_locked(node)


def test_autolocked_cluster_waits_for_key_after_restart(swarm: Swarm) -> None:
    first = swarm.start("n1", "--autolock")
    wait_until(
        lambda: is_encrypted(data_key(first)) and is_encrypted(node_key(first)),
        "the data key and the node key are encrypted",
    )
    key = first.swarmctl("cluster", "unlock-key").strip()
    assert not any(key in line for line in first.lines), "the log must not contain the key"

    first.stop()
    looked = ("raft", "verify", "--state-dir", str(first.state_dir))
    assert "set SWARMBUS_UNLOCK_KEY to the unlock key" in run_supervisor(*looked).stderr
    first.start(wait=False)
    first.wait_log("node is locked")
    assert is_locked(first)
    assert first.status().node_id, "the node ID must be available while the node is locked"
    before = (data_key(first), node_key(first))
    code, stderr = unlock(first, WRONG_KEY)
    assert code != 0
    assert "not the manager's unlock key" in stderr
    assert unlock(first, "SWMKEY-1-short")[0] == ExitCode.USAGE
    assert is_locked(first)
    assert (data_key(first), node_key(first)) == before, "a wrong key must not change the key files"
    assert unlock(first, key) == (0, "")
    assert first.swarmctl("service", "ls"), "the node must respond after it is unlocked"
    assert unlock(first, key)[0] == ExitCode.LOCKED, "the node must no longer be locked"

    pid = first.kill_process("raft")
    wait_until(
        lambda: first.status().pid_of("raft") not in {0, pid} and responds(first),
        "the raft process restarts without an unlock",
    )

    first.stop()
    first.start("--unlock-key", WRONG_KEY, wait=False)
    assert first.wait_exit() == ExitCode.LOCKED
    assert is_encrypted(data_key(first))
    assert is_encrypted(node_key(first))
    first.wrapper = ("env",)  # In /proc, a forked node has the environment of the process that forked it.
    first.start("--unlock-key", key)
    assert responds(first)
    assert key.encode() not in Path(f"/proc/{first.status().pid_of('agent')}/environ").read_bytes()


def test_autolock_encrypts_keys_when_interrupted_bootstrap_is_resumed(swarm: Swarm) -> None:
    first = swarm.node("n1", "--autolock")
    certificates = first.state_dir / "certificates"
    now, key = SystemClock().wall(), generate_key()
    root = create_root_ca(now)
    me = {"node_id": NodeId("n" * 25), "cluster_id": ClusterId("c" * 25), "role": Role.MANAGER}
    signed = RootCaSigner(root).sign(public_key=key.public, validity_s=7200.0, now=now, **me)  # type: ignore[arg-type]
    RootCaKeystore(certificates).save(root)
    save_key_and_certificate(certificates, key, signed.certificate)
    first.start()
    assert first.status().node_id == me["node_id"]
    wait_until(
        lambda: is_encrypted(data_key(first)) and is_encrypted(node_key(first)),
        "the data key and the node key are encrypted",
    )
    assert first.swarmctl("cluster", "unlock-key").startswith("SWMKEY-1-")


def test_running_cluster_can_lock_unlock_and_rotate_unlock_key(swarm: Swarm) -> None:
    first = swarm.start("n1")
    second = swarm.join("n2", role="manager")
    managers = (first, second)
    assert "autolock is disabled" in first.swarmctl("cluster", "unlock-key", code=1)
    plain = [data_key(node) for node in managers]

    first.swarmctl("cluster", "update", "--autolock", "true")
    wait_until(lambda: all(is_encrypted(data_key(node)) for node in managers), "both managers are locked")
    wait_until(lambda: all(is_encrypted(node_key(node)) for node in managers), "the managers' node keys are encrypted")
    old = first.swarmctl("cluster", "unlock-key").strip()
    new = second.swarmctl("cluster", "unlock-key", "--rotate").strip()
    assert new != old
    wait_until(
        lambda: all(is_encrypted_with(node, new) for node in managers),
        "both managers' keys are encrypted with the new unlock key",
    )
    restart_locked(second)
    assert unlock(second, old)[0] != 0, "the old unlock key must be rejected"
    assert unlock(second, new) == (0, "")
    second.wait_ready()
    wait_until(lambda: "Reachable" in first.swarmctl("node", "ls"), "the node has rejoined")

    third = swarm.join("n3", role="manager", via=first)
    wait_until(lambda: is_encrypted(data_key(third)), "the manager that joined the locked cluster is locked")
    wait_until(lambda: is_encrypted(node_key(third)), "the new manager's node key is encrypted")
    first.swarmctl("node", "demote", "n3")
    wait_until(lambda: not is_encrypted(node_key(third)), "the demoted node's key is unencrypted")
    third.stop()
    third.start()
    first.swarmctl("node", "promote", "n3")
    wait_until(lambda: is_encrypted(node_key(third)), "the promoted node's key is encrypted again")
    wait_until((third.state_dir / "raft" / "data.key").exists, "the promoted node has a data key")

    first.swarmctl("cluster", "update", "--autolock", "false")
    wait_until(
        lambda: not any(is_encrypted(data_key(node)) for node in (*managers, third)), "all managers are unlocked"
    )
    wait_until(
        lambda: not any(is_encrypted(node_key(node)) for node in (*managers, third)),
        "the managers' node keys are encrypted",
    )
    for node, lay_open in zip(managers, plain, strict=True):
        wait_until(lambda node=node: len(data_key(node)) == KEY_BYTES, f"{node.name} has one data key")  # type: ignore[misc]
        assert data_key(node) != lay_open, "a data key that was stored unencrypted must be replaced"
    second.stop()
    second.start()
    assert responds(second)
