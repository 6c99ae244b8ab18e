"""Tests the commands that show and end the pauses of a recovery rehearsal."""

from __future__ import annotations

from unittest.mock import Mock

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.saved_contexts import SavedContexts
from swarmbus.cli.swarmctl import main
from swarmbus.client.client import Client
from swarmbus.features.recovery.cli.recover_run import _mark_rehearsal
from swarmbus.kit.model.paused_activities import with_all_paused
from swarmbus.kit.model.workloads.constraints import HELD
from tests.support.fakes.control_server import ServedSocket
from tests.support.running import run_async


def test_why_names_rehearsal_until_all_activities_are_resumed(tmp_path, capsys, monkeypatch):
    served = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", served.path)

    async def pause():
        async with Client(served.path) as client:
            await client.clusters.update("default", with_all_paused)

    def run(command):
        assert main(command.split()) == 0
        return capsys.readouterr().out

    try:
        run_async(pause())
        assert main(["service", "ls"]) == 0
        assert "is a rehearsal" in capsys.readouterr().err
        run("cluster update --resume alerts --resume schedules --resume connections")
        assert "is a rehearsal, in which backups, certificates are paused" in run("why")
        run("cluster update --resume backups --resume certificates")
        assert "rehearsal" not in run("why")
        run(f"service create -d --name agent --driver process --mode global --constraint {HELD} -- sleep 1")
        run(f"service update -d --constraint-rm {HELD} agent")
        assert not served.server.state.find_service_by_name("agent").spec.task.placement.constraints
    finally:
        served.close()


def test_rehearsal_is_never_current_context(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert main(["context", "add", "trial", "ssh://root@127.0.0.1"]) == 0
    context = Mock(context_name="trial", output=CommandOutput())
    _mark_rehearsal(context)
    assert (main(["context", "use", "trial"]), SavedContexts().current) == (2, "")
    context.output.print_message("run `swarmctl volume restore data`")
    assert "swarmctl -s trial volume restore" in capsys.readouterr().out
