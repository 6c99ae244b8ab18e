"""Tests ``isolation: process``.

Tasks are isolated from the node's state, from other users' files, and from each other, but can still run ordinary
executables.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.drivers.api import SupportsExec
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.specs import Annotations, ContainerSpec, FileTarget, PortConfig, SecretReference, SecretSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of, run, text_of
from tests.support.running import run_async

pytestmark = pytest.mark.ci
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
NO_SANDBOX = run_async(sandbox.unavailable_reason())
SANDBOX_MODES = [
    pytest.param(
        True,
        marks=pytest.mark.skipif(bool(NO_SANDBOX), reason=f"this host doesn't support sandboxes: {NO_SANDBOX}"),
        id="sandbox",
    ),
    pytest.param(False, marks=needs_root, id="user"),
]


def isolated(*command: str, **fields: object) -> ContainerSpec:
    return ContainerSpec(command=command, isolation=PROCESS_ISOLATION, **fields)  # type: ignore[arg-type]


def script(text: str, **fields: object) -> ContainerSpec:
    return isolated("/bin/sh", "-c", text, **fields)


def without_sandboxes(shop: ProcessDriverHarness) -> None:
    """Simulate a node without bubblewrap."""
    shop.driver._state = msgspec.structs.replace(
        shop.driver._state, no_sandbox="a test says so", allow_unsandboxed=True
    )


async def run_task(shop: ProcessDriverHarness, name: str, container: ContainerSpec) -> list[str]:
    controller = await shop.running(bundle_of(name, container))
    await controller.wait()
    return await text_of(controller)


def run_with_sandbox_mode(is_sandboxed: bool, work: Callable[[ProcessDriverHarness], object]) -> None:
    async def wrapped(shop: ProcessDriverHarness) -> None:
        if not is_sandboxed:
            without_sandboxes(shop)
        await work(shop)  # type: ignore[misc]

    run(wrapped)


@pytest.mark.parametrize("is_sandboxed", SANDBOX_MODES)
def test_task_reads_ordinary_files_but_not_node_state(is_sandboxed: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        key = shop.state_dir / "node.key"
        key.write_text("the node's key")
        key.chmod(0o600)
        # Use a relative path, because paths that a command references are made accessible to it.
        closed = [
            '"$PWD"/../../../../node.key',
            '"$PWD"/../../../../run',
            *(["/etc/shadow"] if os.geteuid() == 0 else []),
        ]
        text = (
            'head -c0 /etc/passwd && echo reads; echo own >file; cat "$PWD/file"; touch /tmp/apart-$$ && rm /tmp/apart-$$ && echo writes;'
            f" for each in {' '.join(closed)}; do (cat $each || ls $each/*) 2>/dev/null; done; touch /etc/apart 2>/dev/null || echo no more"
        )
        assert await run_task(shop, "t1", script(text)) == ["reads", "own", "writes", "no more"]

    run_with_sandbox_mode(is_sandboxed, work)


@needs_root
@pytest.mark.parametrize("is_sandboxed", SANDBOX_MODES)
def test_each_task_has_own_user_and_reads_only_own_secrets(is_sandboxed: bool) -> None:
    secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"open sesame\n"))
    use = SecretReference(secret_id=SecretId("s1"), secret_name="key", target=FileTarget(name="key", mode=0o400))

    async def work(shop: ProcessDriverHarness) -> None:
        keeper = script('cat "$SWARMBUS_SECRETS_DIR/key"; id -u; exec sleep 1000', secrets=(use,))
        first = await shop.running(bundle_of("t1", keeper, secrets=(secret,)))
        assert isinstance(first, SupportsExec)
        inside = await run_command(first, ("/bin/sh", "-c", 'cat "$SWARMBUS_SECRETS_DIR/key"; id -u'), 10.0)
        own, user = inside.output.decode().splitlines()
        assert own == "open sesame"
        other = await run_task(shop, "t2", script("cat /dev/shm/swarmbus-*/t1/secrets/key 2>/dev/null; id -u"))
        assert len({user, *other, "0"}) == 3, "expected three distinct users and no leaked secret"
        await first.remove()

    run_with_sandbox_mode(is_sandboxed, work)


@pytest.mark.skipif(bool(NO_SANDBOX), reason=f"this host doesn't support sandboxes: {NO_SANDBOX}")
def test_isolated_task_can_run_scripts_from_private_directory_named_in_its_spec(tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir(mode=0o700)
    (project / "helper.sh").write_text("echo helped")
    (project / "main.sh").write_text(f". {project}/helper.sh")

    async def work(shop: ProcessDriverHarness) -> None:
        commands = [
            isolated("sh", str(project / "main.sh")),
            isolated("sh", "./main.sh", dir=str(project)),
            script(f"cd {project} && sh main.sh"),
            script('. "$PLACE/main.sh"', env=(f"PLACE={project}",)),
        ]
        for number, container in enumerate(commands):
            assert await run_task(shop, f"t{number}", container) == ["helped"], container

    run(work)


@needs_root
@pytest.mark.parametrize("is_sandboxed", SANDBOX_MODES)
def test_task_can_listen_on_requested_privileged_port(is_sandboxed: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        text = "grep CapEff /proc/self/status"
        port = PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST)
        for name, ports, held in (("t1", (port,), "0400"), ("t2", (), "0000")):
            controller = await shop.running(bundle_of(name, script(text), ports=ports))
            await controller.wait()
            assert await text_of(controller) == [f"CapEff:\t000000000000{held}"]

    run_with_sandbox_mode(is_sandboxed, work)


@needs_root
def test_explicit_user_or_isolation_none_overrides_default_isolation() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        assert await run_task(shop, "t1", script("id -u", user="root")) == ["0"]
        assert await run_task(shop, "t2", ContainerSpec(command=("id", "-u"), isolation="none")) == ["0"]
        assert await run_task(shop, "t3", ContainerSpec(command=("id", "-u"))) == ["0"], (
            "a service from an earlier release must still run as root"
        )

    run(work)


@needs_root
@pytest.mark.skipif(bool(NO_SANDBOX), reason=f"this host doesn't support sandboxes: {NO_SANDBOX}")
def test_dedicated_user_has_passwd_and_group_entries() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        text = (
            'id -un; id -gn; id -un 0; test "$(getent passwd "$USER" | cut -d: -f3,6)" = "$(id -u):$HOME" && echo own'
        )
        assert await run_task(shop, "t1", script(text)) == ["nobody", "nobody", "root", "own"]

    run(work)
