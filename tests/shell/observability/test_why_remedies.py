"""Runs every command that ``swarmctl why`` suggests, as printed, against the dispatcher's real control API.

Each command gets its own copy of the broken cluster. ``tests/process/observability/test_why.py`` runs the commands that need real
agents or Raft.
"""

from __future__ import annotations

import ast
import asyncio
import json
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.command_registry import TrailingArgumentsMode, build_command_parser, list_command_groups
from swarmbus.cli.swarmctl import main
from swarmbus.client.blocking import LoopThread
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.model.specs import CronSchedule, Dependency, ReplicatedJob, UpdateConfig
from swarmbus.kit.model.states import Availability, FailureAction, TaskState
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.nodes.remedies import list_suggested_commands
from tests.support.paths import ROOT
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.simulated_control import methods_of
from tests.unit.dispatcher.test_issue_causes import CRASH, NEVER, constrained_task
from tests.unit.dispatcher.test_volume_pinning import a_database
from tests.unit.volume_backups.test_backup_state import Cluster

NEEDS_AGENTS = (["logs"], ["volume", "mv"], ["volume", "backup"], ["volume", "restore"])


def lose_worker() -> MemorySwarm:
    swarm = MemorySwarm(2)
    swarm.lose_node("n2")
    return swarm


def reinstall_host() -> MemorySwarm:
    """A new node has the name of the dead one."""
    swarm = MemorySwarm(2)
    for name in ("n1", "n2"):
        swarm.change_node(name, description=replace(swarm.state.nodes[name].description, hostname="host"))
    swarm.lose_node("n2")
    return swarm


def lose_database_node() -> MemorySwarm:
    swarm, node = a_database()
    swarm.lose_node(node)
    return swarm


def lose_backup_node() -> MemorySwarm:
    cluster = Cluster()
    cluster.swarm.lose_node(cluster.node)
    return cluster.swarm


def drain_node(swarm: MemorySwarm, name: str) -> MemorySwarm:
    swarm.change_node(name, spec=replace(swarm.state.nodes[name].spec, availability=Availability.DRAIN))
    return swarm


def drain_database_node() -> MemorySwarm:
    return drain_node(*a_database())


def drain_only_suitable_node() -> MemorySwarm:
    swarm = drain_node(MemorySwarm(2), "n2")
    swarm.create_service(a_service_spec(task=constrained_task("node.id==n2")))
    return swarm


def depend_on_missing_service() -> MemorySwarm:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec("db", depends_on=(Dependency(service="absent"),)))
    swarm.create_service(depends_on=(Dependency(service="db"),))
    return swarm


def fail_without_restart() -> MemorySwarm:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=NEVER)
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error=CRASH)
    return swarm


def pause_update() -> MemorySwarm:
    return fail_update(FailureAction.PAUSE)


def roll_back_update() -> MemorySwarm:
    return fail_update(FailureAction.ROLLBACK)


def fail_update(action: FailureAction) -> MemorySwarm:
    swarm, config = MemorySwarm(1), UpdateConfig(failure_action=action, monitor_s=1)
    swarm.create_service(update=config)
    swarm.settle()
    swarm.set_image("web", "broken", config)
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error=CRASH)
    return swarm


def overrun_schedule() -> MemorySwarm:
    swarm = MemorySwarm(1)
    swarm.create_service(mode=ReplicatedJob(schedule=CronSchedule(cron="*/5 * * * *")))
    swarm.advance_time(300)
    swarm.advance_time(900)
    return swarm


@contextmanager
def serve_cluster(break_cluster: Callable[[], MemorySwarm], socket: Path) -> Iterator[MemorySwarm]:
    swarm, thread = break_cluster(), LoopThread()
    swarm.advance_time(30)

    async def pass_time() -> None:
        while True:
            await asyncio.sleep(0.02)
            swarm.advance_time(1)

    async def listen() -> tuple[ZmqBus, asyncio.Task[None]]:
        bus = ZmqBus(clock=SystemClock(), process="gateway")
        await bus.listen_local(str(socket), methods_of(swarm, bus))
        return bus, asyncio.create_task(pass_time())

    async def close() -> None:
        clock.cancel()
        await bus.close()

    bus, clock = thread.run(listen())
    try:
        yield swarm
    finally:
        thread.run(close())
        thread.close()


@pytest.mark.parametrize(
    ("break_cluster", "expected"),
    [
        (lose_worker, "node rm n2"),
        (reinstall_host, "node rm n2"),
        (lose_database_node, "node rm --force n1"),
        (lose_backup_node, "node rm --force n2"),
        (drain_database_node, "node activate n1"),
        (drain_only_suitable_node, "node activate n2"),
        (depend_on_missing_service, "service update --depends-on-rm absent db"),
        (fail_without_restart, "service update --force web"),
        (pause_update, "service rollback web"),
        (roll_back_update, "service update web"),
        (overrun_schedule, "service update --force web"),
    ],
)
def test_commands_suggested_by_why_command_succeed_and_resolve_issue(
    break_cluster: Callable[[], MemorySwarm], expected: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    socket = tmp_path / "control.sock"

    def swarmctl(*arguments: str) -> str:
        code = main(["-s", str(socket), *arguments])
        output = capsys.readouterr()
        assert code == 0, f"{arguments}: {output.err}"
        return output.out

    with serve_cluster(break_cluster, socket) as swarm:
        objects = (*swarm.state.services, *swarm.state.nodes)
        queries = [("why",), *(("why", each) for each in objects)]
        outputs = [swarmctl(*each, "--json") for each in queries]
    for output in outputs:
        json.loads(output, object_hook=check_text_shows_commands)
    commands = list_suggested_commands(*outputs)
    assert expected.split() in commands
    for command in commands:
        if not any(command[: len(prefix)] == prefix for prefix in NEEDS_AGENTS):
            with serve_cluster(break_cluster, socket):
                # Waiting needs a watch stream, which the simulated cluster doesn't have.
                swarmctl(*command, *(["--detach"] if command[1] in {"update", "rollback"} else []))
                if command == expected.split():
                    assert command not in list_suggested_commands(swarmctl("why", "--json"))


def check_text_shows_commands(fields: dict[str, Any]) -> dict[str, Any]:
    """Fail if a remedy has lost a command, as in an f-string."""
    lines = {shlex.join(each["argv"]) for each in fields.get("commands", ()) if each["argv"][0] == "swarmctl"}
    assert lines == set(re.findall(r"`(swarmctl [^`]+)`", fields.get("remedy", "")))
    return fields


def list_commands_in_source() -> Iterator[list[str]]:
    """Yield the arguments of each remedy's swarmctl command, with a sample for each inserted value."""
    sources = (path.read_text() for path in (ROOT / "services").rglob("*.py"))
    for source in (each for each in sources if "status.remedy import" in each):
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(func=ast.Name(id="swarmctl"), args=[ast.Constant(value=str(start)), *others]):
                    required = (each for each in others if not isinstance(each, ast.Starred))
                    yield [*start.split(), *(str(x.value) if isinstance(x, ast.Constant) else "1" for x in required)]


def test_every_command_in_remedies_is_accepted_by_parser() -> None:
    parsers = {
        tuple(parser.prog.split()[1:]): (parser, tail)
        for group in list_command_groups()
        for parser, tail in ((build_command_parser(group, each), each.tail) for each in group.load_commands())
    }
    commands = list(list_commands_in_source())
    assert len(commands) > 80
    choices = {("--role", "1"): "operator", ("--resume", "1"): "backups"}
    for command in commands:
        length = 2 if tuple(command[:2]) in parsers else 1
        parser, tail = parsers[tuple(command[:length])]
        arguments = [choices.get((flag, x), x) for flag, x in pairwise(command[length - 1 :])]
        _, others = parser.parse_known_args(arguments)
        assert not others or (tail is TrailingArgumentsMode.ARGUMENTS and not others[0].startswith("-")), command
