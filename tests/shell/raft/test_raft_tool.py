"""Tests the raft tool, which inspects and verifies a stopped member's files and selects the member to recover from."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import DeadlineExceeded, SwarmError
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.messages import store
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.transaction import create
from swarmbus.raft.shell.inspection import MemberLogPosition, RaftFileInspector
from swarmbus.raft.tool import build_parser, main
from swarmbus.supervisor.config import OPTIONS
from tests.support.components.raft_managers import RaftManager, RaftManagers, run_with_managers
from tests.support.paths import ROOT
from tests.support.waiting import scaled


def create_stores(directory: Path, *names: str, writes: int = 30, size: int = 0, **settings: object) -> dict[str, Path]:
    """Run members, write some entries, and stop them all. Return their state directories."""
    found: dict[str, Path] = {}

    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow(*names)
        leader = await raft_cluster.leader()
        client = leader.client()
        await asyncio.gather(*(client.propose([create(sized_node(f"n{n}", size))]) for n in range(writes)))
        for raft_node in raft_cluster.all.values():
            await wait_for_version(raft_cluster, raft_node, writes)
            if "snapshot_log_bytes" in settings:
                await raft_node.snapshot_taken()
        found.update({name: raft_node.directory for name, raft_node in raft_cluster.all.items()})

    run_with_managers(directory, scenario, **settings)
    return found


async def wait_for_version(raft_cluster: RaftManagers, raft_node: RaftManager, version: int) -> None:
    replica = raft_node.replica()
    async with asyncio.timeout(scaled(10)):
        async for _ in replica.watch():
            if replica.version >= version:
                return


def sized_node(name: str, size: int) -> Node:
    return Node(id=NodeId(name), remote_addr="x" * size)


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in sorted(directory.rglob("*")) if path.is_file()}


def run_tool(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(arguments) == ExitCode.OK
    return capsys.readouterr().out


def test_raft_tool_subcommands_are_read_only(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    before = contents(directory)
    where = ("--state-dir", str(directory))
    assert "not running" in run_tool(capsys, "status", *where)
    assert "add a at a:" in run_tool(capsys, "log", *where)
    assert "create node n29" in run_tool(capsys, "log", *where)
    assert "no snapshot yet" in run_tool(capsys, "snapshot", *where)
    assert run_tool(capsys, "verify", *where).startswith("ok: entries 1 to ")
    assert "start it as usual" in run_tool(capsys, "recover", *where)
    assert contents(directory) == before


def test_raft_status_includes_both_snapshot_and_later_log_entries(tmp_path: Path) -> None:
    directory = create_stores(tmp_path, "a", writes=60, size=5000, snapshot_log_bytes=50_000)["a"]
    inspection = RaftFileInspector(directory)
    log_position = inspection.compute_log_position()
    assert log_position.snapshot_index > 1
    assert len(inspection.replay_log(log_position.last_index).state) == 60
    newest = inspection.summarize_snapshots()[-1]
    assert newest.index == log_position.snapshot_index
    assert 0 < newest.objects["node"] <= 60


def test_raft_tool_reports_corruption_with_exit_code(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    segment = min((directory / "raft" / "log").glob("*.segment"))
    data = bytearray(segment.read_bytes())
    data[len(data) // 2] ^= 0xFF
    segment.write_bytes(bytes(data))
    assert main(("verify", "--state-dir", str(directory))) == ExitCode.STORE_DAMAGED
    assert f"{segment} is damaged" in capsys.readouterr().err


def test_torn_log_tail_is_reported_and_left_unchanged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    segment = max((directory / "raft" / "log").glob("*.segment"))
    torn = segment.read_bytes() + b"SBF1 torn" + bytes(1000)
    segment.write_bytes(torn)
    assert "; 9 torn bytes" in run_tool(capsys, "verify", "--state-dir", str(directory))
    assert segment.read_bytes() == torn


def test_raft_log_shows_available_range_when_entries_are_missing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    assert "the log has entries 1 to " in run_tool(capsys, "log", "--first", "900", "--state-dir", str(directory))


def test_raft_recover_reports_nothing_to_recover_when_cluster_has_leader(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = create_stores(tmp_path, "a", "b", "c")["a"]
    where = ("recover", "--state-dir", str(directory))
    assert run_with_raft_process(directory, follower(leader="b"), *where) != ExitCode.OK
    assert "nothing to recover: b is the leader" in capsys.readouterr().err
    assert run_with_raft_process(directory, follower(), *where) == ExitCode.OK
    assert "Only 1 of 3 managers were inspected" in capsys.readouterr().out


def follower(state: str = "follower", leader: str = "") -> store.RaftStatus:
    return store.RaftStatus(
        node_id=NodeId("a"),
        state=state,
        term=1,
        commit_index=1,
        applied_index=1,
        version=1,
        leader=NodeId(leader) if leader else None,
    )


def run_with_raft_process(directory: Path, running: store.RaftStatus | SwarmError, *arguments: str) -> int:
    """Run the tool alongside a raft process that reports this status. Return the exit code."""

    async def status(_context: Context, _request: Empty) -> store.RaftStatus:
        if isinstance(running, SwarmError):
            raise running
        return running

    async def use() -> int:
        bus = ZmqBus(process="raft", clock=SystemClock())
        table = Table(trusted=True)
        table.on_call(store.STATUS, status)
        (directory / "run").mkdir(exist_ok=True)
        await bus.listen_local(str(directory / "run" / "raft.sock"), table)
        try:
            return await asyncio.to_thread(main, arguments)
        finally:
            await bus.close()

    return asyncio.run(use())


def test_raft_tool_distinguishes_hung_process_from_stopped_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = create_stores(tmp_path, "a", "b", "c")["a"]
    timeout_error = DeadlineExceeded("it did not answer in time")
    assert run_with_raft_process(directory, timeout_error, "status", "--state-dir", str(directory)) == ExitCode.OK
    assert "running but not responding" in capsys.readouterr().out
    assert run_with_raft_process(directory, timeout_error, "recover", "--state-dir", str(directory)) != ExitCode.OK
    assert "to check for a leader" in capsys.readouterr().err


def test_raft_status_shows_removed_manager_how_to_rejoin(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_with_raft_process(tmp_path, follower("removed"), "status", "--state-dir", str(tmp_path)) == ExitCode.OK
    assert "move its raft directory aside" in capsys.readouterr().out


def test_raft_tool_reports_lost_log(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    for segment in (directory / "raft" / "log").iterdir():
        segment.unlink()
    assert main(("verify", "--state-dir", str(directory))) == ExitCode.STORE_DAMAGED
    assert "has lost its log" in capsys.readouterr().err


def test_raft_tool_names_unreadable_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    no_directory = tmp_path / "file"
    no_directory.touch()
    assert main(("status", "--state-dir", str(no_directory))) == ExitCode.USAGE
    assert f"{no_directory}/raft/data.key: Not a directory" in capsys.readouterr().err


def test_raft_tool_uses_default_state_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SWARMBUS_STATE_DIR", raising=False)
    assert build_parser().parse_args(("status",)).state_dir == OPTIONS["state_dir"].default


def export_status(capsys: pytest.CaptureFixture[str], directory: Path, to: Path, **changes: object) -> str:
    """Save a manager's `status --json` output with the standard state directory path, and return the file's path."""
    printed = msgspec.json.decode(
        run_tool(capsys, "status", "--json", "--state-dir", str(directory)), type=MemberLogPosition
    )
    to.write_bytes(msgspec.json.encode(msgspec.structs.replace(printed, directory="/var/lib/swarmbus", **changes)))
    return str(to)


def test_raft_recover_recommends_member_with_most_recent_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directories = create_stores(tmp_path, "a", "b", "c")
    ahead = export_status(capsys, directories["b"], tmp_path / "b.json", last_index=1000)
    behind = export_status(capsys, directories["c"], tmp_path / "c.json")
    alone = run_tool(capsys, "recover", "--state-dir", str(directories["a"]))
    assert "Recover from a at a:102" in alone
    assert "Only 1 of 3 managers were inspected" in alone
    output = run_tool(capsys, "recover", "--state-dir", str(directories["a"]), "--other", behind, "--other", ahead)
    assert "Recover from b at b:202" in output
    assert "every acknowledged write is in that log" in output
    assert "--state-dir /var/lib/swarmbus" in output


def test_raft_recover_advises_deleting_marker_left_by_earlier_force_new_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = create_stores(tmp_path, "a", "b")["a"]
    where = ("--state-dir", str(directory))
    mark = f"rm {directory}/raft/forced"
    assert mark not in run_tool(capsys, "recover", *where)

    async def force(raft_cluster: RaftManagers) -> None:
        raft_node = raft_cluster.add("a")
        await raft_node.start(force_new_cluster=True)
        await raft_cluster.leader()
        await raft_cluster.grow("c")

    run_with_managers(tmp_path, force)
    assert mark in run_tool(capsys, "recover", *where)


def test_raft_recover_advises_normal_start_when_quorum_is_available(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lone = create_stores(tmp_path / "one", "a")["a"]
    assert "the only manager: start it as usual" in run_tool(capsys, "recover", "--state-dir", str(lone))
    directories = create_stores(tmp_path / "three", "a", "b", "c")
    other = export_status(capsys, directories["b"], tmp_path / "b.json")
    output = run_tool(capsys, "recover", "--state-dir", str(directories["a"]), "--other", other)
    assert "can still run, start them as usual" in output


def test_raft_recover_counts_same_manager_only_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = create_stores(tmp_path, "a", "b", "c")["a"]
    again = export_status(capsys, directory, tmp_path / "a.json")
    assert "Only 1 of 3" in run_tool(capsys, "recover", "--state-dir", str(directory), "--other", again)


def test_raft_recover_error_names_invalid_status_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    other = tmp_path / "other.json"
    other.write_text("{}")
    assert main(("recover", "--state-dir", str(directory), "--other", str(other))) != ExitCode.OK
    assert f"{other} is not valid output of `supervisor raft status --json`" in capsys.readouterr().err


def test_raft_status_json_output_is_valid_input_for_raft_recover(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    printed = run_tool(capsys, "status", "--json", "--state-dir", str(directory))
    assert msgspec.json.decode(printed, type=MemberLogPosition) == RaftFileInspector(directory).compute_log_position()


def test_raft_tool_reports_node_that_was_never_manager(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(("status", "--state-dir", str(tmp_path))) == ExitCode.LOCKED
    assert "contains no Raft store" in capsys.readouterr().err


def test_supervisor_raft_runs_raft_tool(tmp_path: Path) -> None:
    directory = create_stores(tmp_path, "a")["a"]
    command = [sys.executable, "-P", "-m", "swarmbus.cli.supervisor", "raft", "verify", "--state-dir", str(directory)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=scaled(30), check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("ok: entries 1 to ")
