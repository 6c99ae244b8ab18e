"""Tests that no native process becomes root by accident, and that tasks don't open the node's state to local users."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest

from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.isolation import path_exposure, process
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.host.system_commands import run_program
from swarmbus.supervisor.shell.layout import Layout
from swarmbus.supervisor.shell.migration import migrate_state_directory
from tests.support.components.process_tasks import NODE, ProcessDriverHarness, bundle_of, logged, run, text_of
from tests.support.oracles.file_access import NOBODY, list_accessible_paths

pytestmark = [pytest.mark.ci, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
both_modes = pytest.mark.parametrize("has_sandbox", [True, False], ids=["sandbox", "no-sandbox"])
DATA = (Mount(type=MountType.VOLUME, source="notes", target="/data"),)
WRITE = 'echo row >"$SWARMBUS_VOLUME_NOTES/marker" && echo own >file && mv file "$PWD/moved" && echo written'


@pytest.fixture
def home() -> Iterator[Path]:
    """A private directory, like /root. A sandbox would hide one in /tmp anyway."""
    with TemporaryDirectory(dir="/var/tmp") as name:
        Path(name, "marker").write_text("private\n")
        yield Path(name)


async def start(shop: ProcessDriverHarness, name: str, script: str, *, has_sandbox: bool = False, **fields):
    if not has_sandbox:
        shop.driver._state = msgspec.structs.replace(
            shop.driver._state, no_sandbox="a test disables it", allow_unsandboxed=True
        )
    container = ContainerSpec(**{"command": ("sh", "-c", script), "isolation": "process", **fields})
    node = replace(NODE, volumes_dir=str(shop.state_dir / "worker/volumes"))
    return await shop.running(bundle_of(name, container, node=node))


async def output(shop: ProcessDriverHarness, name: str, script: str, **fields) -> list[str]:
    controller = await start(shop, name, script, **fields)
    await controller.wait()
    return await text_of(controller)


def claim(state_dir: Path) -> None:
    layout = Layout(state_dir)
    layout.claim()
    migrate_state_directory(state_dir)
    layout.release()


@both_modes
def test_url_grants_no_access(home: Path, has_sandbox: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        env = ("DATABASE_URL=mysql://root:pw@db/app", f"URL=file://{home}/marker")
        script = 'id -u; cat "${URL#file:}" 2>&- || echo closed'
        user, marker = await output(shop, "t1", script, has_sandbox=has_sandbox, env=env)
        assert (user != "0", marker) == (True, "closed")

    run(work)


def test_root_node_without_sandbox_runs_only_tasks_that_opt_out_of_isolation() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        shop.driver._state = msgspec.structs.replace(shop.driver._state, no_sandbox="a test disables it")
        with pytest.raises(Rejected, match="cannot isolate the task: a test disables it; install bubblewrap"):
            await output(shop, "t1", "id -u", has_sandbox=True)
        assert await output(shop, "t2", "id -u", has_sandbox=True, isolation="none") == ["0"]

    run(work)


def test_private_path_never_makes_task_root(home: Path) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        with pytest.raises(Rejected, match=f"cannot enter {home}.* set --user root"):
            await start(shop, "t1", f"cat {home}/marker")
        assert await output(shop, "t2", f"cat {home}/marker", user="root") == ["private"]
        with TemporaryDirectory(dir="/tmp") as shared:
            os.chmod(shared, 0o1777)
            os.symlink(home, f"{shared}/link")
            os.lchown(f"{shared}/link", NOBODY, NOBODY)
            for name in ("first", "restarted"):
                assert await output(shop, name, f"mkdir -p -m 700 {shared}/cache; id -u; : {shared}/link") != ["0"]

    run(work)


@both_modes
def test_task_is_unprivileged_when_state_and_program_are_private(home: Path, monkeypatch, has_sandbox: bool) -> None:
    program = home / "tools/bin/serve"
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\nid -u; cat {home}/marker 2>&-; {WRITE}; exec sleep 1000")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")

    async def work(shop: ProcessDriverHarness) -> None:
        controller = await start(shop, "t1", "", has_sandbox=has_sandbox, command=("serve",), mounts=DATA)
        await logged(controller, "written")
        user, _ = await text_of(controller)
        inside = await run_command(controller, ("sh", "-c", 'id -u; cat "$SWARMBUS_VOLUME_NOTES/marker"'), 30.0)
        assert inside.output.decode().split() == [user, "row"]
        assert user != "0"

    run(work, parent=home)
    assert home.stat().st_mode & 0o777 == 0o700


def test_task_is_rejected_with_working_remedy_when_node_cannot_mount(home: Path, monkeypatch) -> None:
    monkeypatch.setattr(path_exposure, "can_create_mount_views", lambda: False)

    async def work(shop: ProcessDriverHarness) -> None:
        with pytest.raises(Rejected, match=f"cannot enter {home}") as error:
            await output(shop, "t1", WRITE, mounts=DATA)
        await run_program(("/bin/sh", "-c", str(error.value).split("`")[1]), 10)
        assert await output(shop, "t2", WRITE, mounts=DATA) == ["written"]

    run(work, parent=home)


def test_task_is_rejected_when_node_lacks_setpriv(monkeypatch) -> None:
    monkeypatch.setattr(process, "find_setpriv", lambda: None)
    with pytest.raises(Rejected, match="install util-linux"):
        process.choose_isolation(bundle_of("t1", ContainerSpec(command=("id",), isolation="process")), "")


def test_mount_view_follows_links_and_exposes_nothing_else(home: Path) -> None:
    for name in ("venv/bin", "pythons/3.11.9/bin"):
        (home / name).mkdir(parents=True)
    (home / "pythons/3.11.9/bin/python").write_text("found\n")
    (home / "pythons/3.11").symlink_to("3.11.9")
    (home / "venv/bin/python").symlink_to(home / "pythons/3.11/bin/python")
    access = path_exposure.TaskAccess(process.User(NOBODY, NOBODY))
    options = path_exposure.expose_paths_args(
        access, exact=(home / "venv/bin", home / "venv/bin/python"), named=(), hidden=()
    )
    user = ("/usr/bin/setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
    script = ("sh", "-c", f"cat {home}/venv/bin/python; ls {home}")
    command = (*path_exposure.build_mount_view_command(options), *user, *script)
    assert subprocess.check_output(command, text=True).split() == ["found", "pythons", "venv"]


@both_modes
def test_local_user_can_access_nothing_in_state_directory(has_sandbox: bool) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        claim(shop.state_dir)
        (shop.state_dir / "worker/volumes/images").mkdir(parents=True)  # An upload precedes the first volume.
        controller = await start(shop, "t1", f"{WRITE}; exec sleep 1000", has_sandbox=has_sandbox, mounts=DATA)
        await logged(controller, "written")
        assert list_accessible_paths(shop.state_dir) == []
        # The node's processes do this when they stop or start.
        claim(shop.state_dir)
        for name in ("worker", "worker/volumes", "worker/process", "worker/process/t1"):
            make_directory(shop.state_dir / name)
        assert (await run_command(controller, ("sh", "-c", WRITE), 30.0)).output == b"written\n"

    run(work)


def test_startup_closes_state_of_earlier_version_except_to_its_running_tasks() -> None:
    async def restart(shop: ProcessDriverHarness) -> None:
        await shop.unload(politely=False)
        claim(shop.state_dir)
        await shop.load()

    async def work(shop: ProcessDriverHarness) -> None:
        await logged(await start(shop, "t1", f"{WRITE}; exec sleep 1000", mounts=DATA), "written")
        state, record = shop.state_dir, shop.state_dir / "worker/process/t1/prepared.json"
        own, marker = record.parent / "work/moved", state / "worker/volumes/notes/marker"
        record.write_text(json.dumps({"apart": json.loads(record.read_text())["apart"]}))
        for name, mode in (("", 0o711), ("worker", 0o711), ("worker/volumes", 0o755)):
            os.chown(state / name, 0, 0)
            (state / name).chmod(mode)
        assert str(marker) in list_accessible_paths(state)

        await restart(shop)
        assert list_accessible_paths(state) == []
        uid = own.stat().st_uid
        assert str(own) in list_accessible_paths(state, uid=uid)

        await (await shop.controller(bundle_of("t1", ContainerSpec()))).remove()
        await restart(shop)
        assert list_accessible_paths(state, uid=uid) == []

    run(work)
