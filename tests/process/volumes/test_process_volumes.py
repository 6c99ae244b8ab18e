"""Tests that native processes find their volumes with and without a sandbox, and that a replacement task can use the
data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.drivers.isolation.process import IsolationSettings, choose_isolation
from swarmbus.agent.drivers.process.volumes import is_adoptable
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION
from swarmbus.kit.runtime.host.system_commands import run_program
from swarmbus.migrations import root_files
from tests.support.components.process_tasks import NODE, ProcessDriverHarness, bundle_of, run, text_of
from tests.support.running import run_async

pytestmark = pytest.mark.ci
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
NO_SANDBOX = run_async(sandbox.unavailable_reason())
needs_sandbox = pytest.mark.skipif(bool(NO_SANDBOX), reason=f"this host doesn't support sandboxes: {NO_SANDBOX}")
SANDBOX_MODES = [pytest.param(True, marks=needs_sandbox, id="sandbox"), pytest.param(False, id="without")]
DATA = Mount(type=MountType.VOLUME, source="notes-{{.Task.Slot}}", target="/data")


def script(text: str, *mounts: Mount, **fields: object) -> ContainerSpec:
    given = {"isolation": PROCESS_ISOLATION, "mounts": mounts, **fields}
    return ContainerSpec(command=("/bin/sh", "-c", text), **given)  # type: ignore[arg-type]


async def run_task(shop: ProcessDriverHarness, name: str, container: ContainerSpec) -> list[str]:
    """Run a task to completion and return its output."""
    node = replace(NODE, volumes_dir=str(shop.state_dir / "worker" / "volumes"))
    controller = await shop.running(bundle_of(name, container, node=node))
    await controller.wait()
    return await text_of(controller)


def run_with_sandbox_mode(
    is_sandboxed: bool, work: Callable[[ProcessDriverHarness], Coroutine[None, None, None]]
) -> None:
    async def wrapped(shop: ProcessDriverHarness) -> None:
        if not is_sandboxed:
            shop.driver._state = msgspec.structs.replace(
                shop.driver._state, no_sandbox="a test says so", allow_unsandboxed=True
            )
        await work(shop)

    run(wrapped)


@pytest.mark.parametrize("is_sandboxed", SANDBOX_MODES)
def test_replacement_task_keeps_data_and_user(is_sandboxed: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        text = 'echo x >>"$SWARMBUS_VOLUME_NOTES/list"; wc -l <{{.Task.Volume "notes"}}/list; id -u'
        lines = [await run_task(shop, f"t{number}", script(text, DATA)) for number in range(3)]
        assert [line[0] for line in lines] == ["1", "2", "3"]
        assert len({line[1] for line in lines}) == 1
        assert lines[0][1] != "0", "the task must not run as root"
        list_file = shop.state_dir / "worker" / "volumes" / "notes-1" / "list"
        assert list_file.read_text() == "x\n" * 3
        others = f"cat {list_file} 2>/dev/null || echo closed"
        if os.geteuid() == 0:
            assert await run_task(shop, "other", script(others)) == ["closed"]

    run_with_sandbox_mode(is_sandboxed, work)


@needs_sandbox
def test_sandbox_mounts_volumes_at_their_targets(tmp_path: Path) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        made = Mount(source=str(tmp_path / "made"), target="/made", create_mountpoint=True)
        for number in range(2):
            text = "echo x | tee -a /data/list /made/list >/dev/null; cat /data/list /made/list | wc -l"
            assert await run_task(shop, f"t{number}", script(text, DATA, made)) == [str(2 * number + 2)]

    run(work)


@needs_root
@pytest.mark.parametrize("is_sandboxed", SANDBOX_MODES)
def test_explicit_user_can_write_to_volume(is_sandboxed: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        text = "cd $SWARMBUS_VOLUME_NOTES && touch file && stat -c %u . && id -u"
        assert await run_task(shop, "t1", script(text, DATA, user="65534")) == ["65534", "65534"]
        if is_sandboxed:
            assert await run_task(shop, "t2", script("ls /data; id -u", DATA, user="65534")) == ["file", "65534"]
        with pytest.raises(Rejected, match="belongs to user 65534: give the service --user 65534, or mount it read-"):
            await run_task(shop, "t3", script(text, DATA))

    run_with_sandbox_mode(is_sandboxed, work)


@needs_root
@pytest.mark.parametrize("owner", [0, 7])
def test_uploaded_application_adopts_own_volume_that_root_wrote(tmp_path: Path, owner: int) -> None:
    volume, outside = tmp_path / "volume", tmp_path / "outside"
    (volume / "uploads").mkdir(parents=True)
    (volume / "uploads/row").touch()
    outside.touch()
    os.chown(volume, owner, owner)
    (volume / "link").symlink_to(outside)
    own = msgspec.structs.replace(DATA, labels={PIN_LABEL: "yes"})
    for container in (
        script("true", own),
        script("true", DATA, image="shop:1"),
        script("true", msgspec.structs.replace(own, read_only=True), image="shop:1"),
        script("true", own, image="shop:1", isolation="confined"),
    ):
        assert not is_adoptable(bundle_of("t1", container), 0, volume), container
    assert is_adoptable(bundle_of("t1", script("true", own, image="shop:1")), 0, volume)
    root_files.upgrade(volume, 7, tmp_path)
    assert {each.lstat().st_uid for each in (volume, *volume.rglob("*"))} == {7}
    assert outside.stat().st_uid == 0


@needs_root
def test_remedy_for_volume_of_root_makes_it_usable() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        text = "cd $SWARMBUS_VOLUME_NOTES && echo x >>list && wc -l <list"
        assert await run_task(shop, "t1", script(text, DATA, user="root")) == ["1"]
        with pytest.raises(Rejected, match="belongs to user 0") as error:
            await run_task(shop, "t2", script(text, DATA))
        await run_program(("/bin/sh", "-c", str(error.value).split("`")[1]), 10)
        assert await run_task(shop, "t3", script(text, DATA)) == ["2"]

    run(work)


def test_task_with_explicit_user_and_mounts_runs_in_sandbox_when_one_is_available() -> None:
    bundle = bundle_of("t1", script(". $SWARMBUS_CONFIGS_DIR/start.sh", DATA, user="daemon"))
    assert choose_isolation(bundle, "") == IsolationSettings(sandboxed=True)
    assert choose_isolation(bundle, "no bwrap") is None, "without a sandbox, the task must get the path from a variable"


@pytest.mark.parametrize(
    ("text", "mount"),
    [
        ("cat </data/list", DATA),
        ("true", msgspec.structs.replace(DATA, read_only=True)),
        ("true", Mount(type=MountType.VOLUME, target="/data")),
        ("true", Mount(source="/usr", target="/data")),
        ("true", Mount(type=MountType.TMPFS, target="/data")),
    ],
)
def test_mount_that_requires_sandbox_is_rejected_when_sandbox_is_unavailable(text: str, mount: Mount) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        with pytest.raises(Rejected, match="/data requires a sandbox, but this node cannot create one: a test says so"):
            await run_task(shop, "t1", script(text, mount))
        if mount is DATA:
            with pytest.raises(Rejected, match=r"isolation none disables it; .* to locate volumes"):
                await run_task(shop, "t2", script(text, mount, isolation="none"))

    run_with_sandbox_mode(False, work)
