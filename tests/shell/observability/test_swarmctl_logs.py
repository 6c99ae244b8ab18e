"""Tests how `swarmctl logs` searches, follows, and reports the logs of removed tasks."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.states import LogStream
from tests.support.fakes.control_server import ControlServer, ServedSocket

Text = pytest.CaptureFixture[str]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    yield control_socket.server
    control_socket.close()


def serve_lines(served: ControlServer, *texts: str) -> None:
    """Create the service ``web``, whose log has these lines whatever the request's options."""
    assert main(["service", "create", "--name", "web", "-d", "--driver", "process", "--", "run"]) == CommandExitCode.OK
    (task,) = served.state.tasks.values()
    source = {"task_id": task.id, "node_id": NodeId("n1"), "service_id": task.service_id, "stream": LogStream.STDOUT}
    lines = (LogLine(timestamp=number, data=text.encode(), **source) for number, text in enumerate(texts))
    served.log_batches = [LogBatch(lines=tuple(lines))]


def test_logs_command_requests_tail_of_matching_lines(served: ControlServer, capsys: Text) -> None:
    serve_lines(served)
    assert main(["logs", "--raw", "--grep", "^1.", "--tail", "2", "web"]) == 0
    options = served.log_requests[-1].options
    assert (options.grep, options.grep_tail, options.tail) == ("^1.", 2, -1)
    assert main(["logs", "--grep", "(", "web"]) == CommandExitCode.USAGE
    assert "is not a regular expression" in capsys.readouterr().err


def test_logs_command_warns_when_unavailable_node_was_not_searched_for_removed_tasks(
    served: ControlServer, capsys: Text
) -> None:
    served.log_batches = [LogBatch(unsearched=("n3",), found_refs=("gone",))]
    assert main(["logs", "gone"]) == 0
    assert "node n3 is unavailable" in capsys.readouterr().err
    assert main(["logs", "unknown"]) == CommandExitCode.NOT_FOUND


def test_logs_follow_with_tail_of_zero_prints_first_new_line(served: ControlServer, capsys: Text) -> None:
    serve_lines(served, "new")
    capsys.readouterr()
    assert main(["logs", "--raw", "--follow", "--tail", "0", "web"]) == 0
    assert capsys.readouterr().out == "new\n"


def test_logs_tail_counts_back_from_until(served: ControlServer, capsys: Text) -> None:
    serve_lines(served, "a", "b", "c", "d")
    capsys.readouterr()
    assert main(["logs", "--raw", "--until", "1970-01-01T00:00:03Z", "--tail", "2", "web"]) == 0
    assert (capsys.readouterr().out, served.log_requests[-1].options.tail) == ("b\nc\n", -1)
    assert main(["logs", "--until", "1h", "--follow", "web"]) == CommandExitCode.USAGE
    assert main(["logs", "--since", "1h", "--until", "2h", "web"]) == CommandExitCode.USAGE


def test_task_lists_show_image(served: ControlServer, capsys: Text) -> None:
    assert main(["service", "create", "--name", "web", "-d", "--no-resolve-image", "web:1"]) == 0
    for command in (["service", "ps", "web"], ["task", "ls", "--all"]):
        capsys.readouterr()
        assert main([*command, "--format", "{{.Image}}"]) == 0
        assert capsys.readouterr().out.split() == ["web:1"]
