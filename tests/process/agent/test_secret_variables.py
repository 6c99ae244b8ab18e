"""Tests variables that contain secrets. Only the task, its exec commands, and its health checks can see them."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

import pytest

from swarmbus.agent.core.task_bundle import TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import Annotations, ContainerSpec, FileTarget, SecretReference, SecretSpec
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of, logged, run
from tests.support.components.taskd_cleanup import stop_all
from tests.support.nodes.swarm import Swarm, SwarmNode, command_of, processes_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.ci
FOREVER = "while :; do sleep 1; done"
SHOW = "printf %s \"$URL\" | od -An -tx1 | tr -d ' \\n'; echo"
SECRET_DATA = b'hunter2 it\'s "$HOME" \xff`id`'
TEMPLATE = 'URL=pg://shop:{{secret "pw"}}@db'
HASH = 'printf %s "$URL" | sha256sum | cut -c-64'


def bundle(data: bytes, script: str, **fields: object) -> TaskBundle:
    secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="pw"), data=data))
    container = ContainerSpec(
        command=("sh", "-c", script),
        env=(TEMPLATE,),
        secrets=(SecretReference(secret_id=secret.id, secret_name="pw", target=FileTarget(name="pw")),),
        **fields,  # type: ignore[arg-type]
    )
    return bundle_of("t1", container, secrets=(secret,))


def found_in(directory: Path, needle: bytes) -> list[Path]:
    found = []
    for path in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
        with suppress(FileNotFoundError):  # A running node renames and removes files.
            if path.is_file() and needle in path.read_bytes():
                found.append(path)
    return found


@pytest.mark.parametrize("isolation", ["none", "process"])
def test_secret_variable_reaches_task_and_exec_without_touching_disk(isolation: str) -> None:
    expected = f"pg://shop:{SECRET_DATA.decode(errors='surrogateescape')}@db".encode(errors="surrogateescape").hex()

    async def work(shop: ProcessDriverHarness) -> None:
        whole = bundle(SECRET_DATA + b"\n", f"{SHOW}; {FOREVER}", isolation=isolation)
        controller = await shop.controller(whole)
        await controller.prepare()
        store = TaskFileStore.of(shop.state_dir)
        assert store.get_env_file_path("t1").stat().st_mode & 0o777 == 0o600
        assert store.get_env_file_path("t1").stat().st_uid == os.geteuid(), (
            "a task must not own the environment file that taskd reads"
        )
        store.remove("t1")  # as a host reboot does
        await controller.start()
        await logged(controller, expected)
        assert found_in(shop.state_dir, b"hunter2") == []
        assert not any("hunter2" in command_of(pid) for pid in shop.worker_dir.processes())

        await shop.unload(politely=False)
        await shop.load()
        # A restarted agent has no secrets until a manager sends them.
        found = await shop.controller(build_bundle(whole.task, whole.spec, whole.node, partial=True))
        result = await run_command(found, ("sh", "-c", SHOW), 10)
        assert result.output.decode().strip() == expected
        await found.terminate()
        await found.wait()
        assert not store.get_env_file_path("t1").exists()
        await found.remove()

    run(work)


def test_secret_with_nul_byte_is_rejected_as_variable() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.controller(bundle(b"a\0b", "true"))
        with pytest.raises(Rejected, match="variable URL: its value has a NUL byte"):
            await controller.prepare()
        await controller.remove()

    run(work)


def test_stopping_all_tasks_without_agent_deletes_their_secret_variable_files() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        controller = await shop.running(bundle(SECRET_DATA, f"echo up; {FOREVER}"))
        await logged(controller, "up")
        stop_all(shop.state_dir / "worker", shop.state_dir / "run" / "taskd.sock")
        store = TaskFileStore.of(shop.state_dir)
        assert list(store.base_directory.iterdir()) == []
        store.remove_base_if_empty()

    run(work)


def hash_of(secret: str) -> str:
    return hashlib.sha256(f"pg://shop:{secret}@db".encode()).hexdigest()


def logs(node: SwarmNode) -> str:
    return node.swarmctl("service", "logs", "--raw", "web")


@pytest.mark.timeout(180)
def test_secret_variable_survives_restarts_and_rotations(tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).write_text(f"hunter2-{name}\n")
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        node.swarmctl("secret", "create", "pw", str(tmp_path / "old"))
        args = ("service", "create", "--name", "web", "--env", TEMPLATE, "--driver", "process", "--", "sh", "-c")
        assert "it has no secret; add it with --secret pw" in node.swarmctl(*args, "true", code=2)
        check = ("--health-cmd", f'test "$({HASH})" = "$(cat hash)" && date +%s.%N >beat', "--health-interval", "200ms")
        node.swarmctl(*args[:-3], "--secret", "pw", *check, *args[-3:], f"{HASH} | tee hash; {FOREVER}")
        wait_until(lambda: hash_of("hunter2-old") in logs(node), "the task has logged the hash of its variable")
        assert hash_of("hunter2-old") in node.swarmctl("exec", "web.1", "sh", "-c", HASH)

        node.kill_process("agent")
        (beat,) = (node.state_dir / "worker" / "process").glob("*/work/beat")
        last = beat.read_text()
        wait_until(lambda: beat.read_text() not in {"", last}, "the restarted agent runs the health check")
        assert hash_of("hunter2-old") in node.swarmctl("exec", "web.1", "sh", "-c", HASH)

        node.swarmctl("secret", "rotate", "pw", str(tmp_path / "new"))
        wait_until(lambda: hash_of("hunter2-new") in logs(node), "a new task has the new secret")
        outputs = [
            node.swarmctl(*command)
            for command in (("service", "inspect", "web"), ("service", "ps", "web"), ("history", "web"))
        ]
        assert TEMPLATE in outputs[0]
        assert not any("hunter2" in text for text in (*outputs, *node.lines))
        assert not any("hunter2" in command_of(pid) for pid in processes_of(node.state_dir))
        assert found_in(node.state_dir, b"hunter2") == []
