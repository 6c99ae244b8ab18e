"""Tests exec and related features in process tasks of every isolation mode, on root and rootless nodes."""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.kit.messages.exec import Attach, ForwardPort, Measure, ReadFiles, RunCommand, TerminalSize, WriteFiles
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import ContainerSpec, EndpointSpec, HealthCheck, PortConfig
from swarmbus.kit.model.states import TaskState
from tests.support.components.taskd_cleanup import stop_all
from tests.support.components.taskd_harness import interpreter_for
from tests.support.fakes.scripted_dispatcher import ScriptedDispatcher, make_spec, make_task, one_agent, task_id
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.waiting import eventually

pytestmark = [pytest.mark.ci, pytest.mark.system]
UNPRIVILEGED_UID = 65534
ISOLATIONS = ("none", "process", *(() if run_async(sandbox.unavailable_reason()) else ("sandbox",)))
SERVER = """
import os, socket
server = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
with open("rights", "w") as file, open("/proc/self/status") as status:
    file.writelines(line for line in status if line.startswith(("CapEff", "NoNewPrivs")))
while True:
    connection, _ = server.accept()
    with connection:
        connection.sendall(b"<" + connection.makefile("rb").read() + b">")
"""


def test_exec_features_work_in_every_isolation_mode(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)

    async def scenario() -> None:
        async with one_agent(tmp_path, drivers=("process",)) as (_, dispatcher):
            # The task becomes RUNNING once a health check command finds its file.
            check = HealthCheck(test=("CMD", "grep", "-q", "NoNewPrivs", "rights"), interval_s=0.1, retries=100)
            endpoint = EndpointSpec(ports=(PortConfig(name="web", target_port=80),))
            for number, isolation in enumerate(ISOLATIONS, 1):
                container = ContainerSpec(
                    command=("/usr/bin/python3", "-c", SERVER), isolation=isolation, health_check=check
                )
                spec = make_spec("process", version=number, container=container, endpoint=endpoint)
                dispatcher.assign(make_task(number, version=number), specs=(spec,))
            for number, isolation in enumerate(ISOLATIONS, 1):
                await dispatcher.saw(task_id(number), TaskState.RUNNING)
                await exercise_exec_features(dispatcher, task_id(number), isolation)
                if isolation == ISOLATIONS[-1]:
                    for act in (
                        RunCommand(argv=("sleep", "54321")),
                        RunCommand(argv=("sleep", "54321"), terminal=True),
                    ):
                        await check_disconnect_stops_command(dispatcher, task_id(number), act)
                watching = dispatcher.open_exec(task_id(number), Attach())
                dispatcher.assign(make_task(number, version=number, desired=TaskState.SHUTDOWN))
                assert (await dispatcher.ended(watching)).exit_code == 128 + signal.SIGTERM, isolation

    try:
        run_async(scenario())
    finally:
        stop_all(tmp_path / "worker", tmp_path / "run" / "taskd.sock")


async def exercise_exec_features(dispatcher: ScriptedDispatcher, task: TaskId, isolation: str) -> None:
    """Exercise commands with and without a terminal, file copies, port forwarding, and statistics."""
    script = "grep -E 'CapEff|NoNewPrivs' /proc/self/status | diff - rights; ls -l /proc/self/fd | grep user:; exit 9"
    command = dispatcher.open_exec(task, RunCommand(argv=("sh", "-c", script)))
    assert (await dispatcher.ended(command)).exit_code == 9, isolation
    assert dispatcher.exec_output(command) == b"", (
        f"isolation {isolation}: a command must have exactly its task's privileges"
    )

    terminal = dispatcher.open_exec(task, RunCommand(argv=("sh",), terminal=True, input=True))
    dispatcher.send_input(terminal, size=TerminalSize(rows=30, columns=99))
    dispatcher.send_input(terminal, b"stty size; exit 7\n")
    assert (await dispatcher.ended(terminal)).exit_code == 7, dispatcher.exec_output(terminal)
    assert b"30 99" in dispatcher.exec_output(terminal)

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        entry = tarfile.TarInfo("sub/data")
        entry.size = 5
        tar.addfile(entry, io.BytesIO(b"hello"))
    going = dispatcher.open_exec(task, WriteFiles(path="."))
    dispatcher.send_input(going, packed.getvalue(), ended=True)
    assert (await dispatcher.ended(going)).exit_code == 0
    coming = dispatcher.open_exec(task, ReadFiles(path="sub/data"))
    assert (await dispatcher.ended(coming)).exit_code == 0
    with tarfile.open(fileobj=io.BytesIO(dispatcher.exec_output(coming))) as tar:
        assert tar.extractfile("data").read() == b"hello"

    tunnel = dispatcher.open_exec(task, ForwardPort(port="web"))
    dispatcher.send_input(tunnel, b"hello", ended=True)
    await dispatcher.ended(tunnel)
    assert dispatcher.exec_output(tunnel) == b"<hello>"

    measuring = dispatcher.open_exec(task, Measure())
    measured = (await dispatcher.ended(measuring)) and dispatcher.exec_outputs[measuring][0].measured
    assert measured.memory_bytes > 1 << 20, isolation
    assert measured.cpu_s >= 0, "CPU time must not be negative (it is 0 below one clock tick)"


async def check_disconnect_stops_command(dispatcher: ScriptedDispatcher, task: TaskId, act: RunCommand) -> None:
    """Disconnect from a running command, and check that this stops it."""
    exec_id = dispatcher.open_exec(task, act)
    await eventually(lambda: running(act.argv))
    dispatcher.leave(exec_id, task, act)
    await eventually(lambda: not running(act.argv))


def running(argv: tuple[str, ...]) -> list[Path]:
    """Return the processes that run this command."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            found += [file] if file.read_text() == "\0".join((*argv, "")) else []
    return found


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_exec_features_work_on_rootless_node() -> None:
    python = interpreter_for(UNPRIVILEGED_UID)
    if not python or subprocess.run((python, "-c", ""), cwd=ROOT, user=UNPRIVILEGED_UID, check=False).returncode:
        pytest.skip("other users cannot run Python or read the sources on this host")
    with tempfile.TemporaryDirectory(prefix="ordinary-") as name:
        os.chown(name, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        same = f"{__file__}::{test_exec_features_work_in_every_isolation_mode.__name__}"
        done = subprocess.run(
            (python, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={name}/t", same),
            env={"PYTHONPATH": os.pathsep.join(each for each in sys.path if "-packages" in each)},
            cwd=ROOT,
            user=UNPRIVILEGED_UID,
            group=UNPRIVILEGED_UID,
            extra_groups=(),
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stdout
