"""Tests exec sessions in native process tasks: terminals, file copies, port forwarding, and measurements."""

from __future__ import annotations

import asyncio
import io
import os
import signal
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from swarmbus.kit.messages.exec import Attach, ForwardPort, Measure, ReadFiles, RunCommand, TerminalSize, WriteFiles
from swarmbus.kit.model.specs import ContainerSpec, EndpointSpec, PortConfig
from swarmbus.kit.model.states import LogStream, TaskState
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import ScriptedDispatcher, make_spec, make_task, one_agent, task_id
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

ONE = task_id(1)
SERVER = """
import os, socket
server = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
print("serving", flush=True)
while True:
    connection, _ = server.accept()
    with connection:
        connection.sendall(b"<" + connection.makefile("rb").read() + b">")
"""


@asynccontextmanager
async def one_process(tmp_path: Path, *command: str) -> AsyncIterator[ScriptedDispatcher]:
    """Run an agent with one task, and clean up afterward."""
    (tmp_path / "run").mkdir(mode=0o700)
    try:
        async with one_agent(tmp_path, drivers=("process",)) as (_, dispatcher):
            ports = EndpointSpec(ports=(PortConfig(name="web", target_port=80),))
            container = ContainerSpec(command=command, env=("COLOUR=red",))
            dispatcher.assign(make_task(), specs=(make_spec("process", container=container, endpoint=ports),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            yield dispatcher
    finally:
        stop_all(tmp_path / "worker", tmp_path / "run" / "taskd.sock")


def test_exec_runs_interactive_shell_with_terminal_size_and_exit_code(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_process(tmp_path, "sleep", "1000000") as dispatcher:
            exec_id = dispatcher.open_exec(ONE, RunCommand(argv=("sh",), terminal=True, input=True))
            dispatcher.send_input(exec_id, size=TerminalSize(rows=30, columns=99))
            dispatcher.send_input(exec_id, b"stty size; tty; echo $COLOUR-$((40+2))\n")
            await eventually(lambda: b"red-42" in dispatcher.exec_output(exec_id))
            dispatcher.send_input(exec_id, b"exit 7\n")
            assert (await dispatcher.ended(exec_id)).exit_code == 7
            output = dispatcher.exec_output(exec_id)
            assert b"30 99" in output
            assert b"/dev/pts/" in output

    run_async(scenario())


def test_files_are_copied_into_and_out_of_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_process(tmp_path, "sleep", "1000000") as dispatcher:
            data = os.urandom(1_000_000)
            packed = io.BytesIO()
            with tarfile.open(fileobj=packed, mode="w") as tar:
                entry = tarfile.TarInfo("sub/data")
                entry.size = len(data)
                tar.addfile(entry, io.BytesIO(data))
            destination = tmp_path / "place"
            destination.mkdir()
            going = dispatcher.open_exec(ONE, WriteFiles(path=str(destination)))
            archive = packed.getvalue()
            for start in range(0, len(archive), 60_000):
                dispatcher.send_input(going, archive[start : start + 60_000])
            dispatcher.send_input(going, ended=True)
            assert (await dispatcher.ended(going)).exit_code == 0
            assert (destination / "sub" / "data").read_bytes() == data
            coming = dispatcher.open_exec(ONE, ReadFiles(path=str(destination / "sub")))
            assert (await dispatcher.ended(coming)).exit_code == 0
            with tarfile.open(fileobj=io.BytesIO(dispatcher.exec_output(coming))) as tar:
                file = tar.extractfile("sub/data")
                assert file is not None
                assert file.read() == data
            missing = dispatcher.open_exec(ONE, ReadFiles(path="/no/such/place"))
            assert (await dispatcher.ended(missing)).exit_code not in {0, None}
            assert b"/no/such" in dispatcher.exec_output(missing, LogStream.STDERR)

    run_async(scenario())


def test_process_task_supports_port_forward_stats_and_attach(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_process(tmp_path, "python3", "-c", SERVER) as dispatcher:
            watching = dispatcher.open_exec(ONE, Attach())

            async def send_request() -> bytes:
                tunnel = dispatcher.open_exec(ONE, ForwardPort(port="web"))
                dispatcher.send_input(tunnel, b"hello", ended=True)
                await dispatcher.ended(tunnel)
                return dispatcher.exec_output(tunnel)

            async with asyncio.timeout(scaled(10)):
                while await send_request() != b"<hello>":
                    continue  # the server is still starting
            measuring = dispatcher.open_exec(ONE, Measure(interval_s=0.01))
            await eventually(lambda: len(dispatcher.exec_outputs[measuring]) >= 2)
            first = dispatcher.exec_outputs[measuring][0].measured
            assert first is not None
            assert first.memory_bytes > 0
            dispatcher.leave(measuring, ONE, Measure())
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            end = await dispatcher.ended(watching)
            assert (end.error, end.exit_code) == ("", 128 + signal.SIGTERM)

    run_async(scenario())
