"""Tests ``swarmctl`` with remote clusters, using a fake ``ssh`` that connects two local sockets."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus import BlockingClient, service_spec
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.ssh_tunnel import parse_ssh_address
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.ssh import ssh_target_args
from tests.support.control_server import ServedSocket

Text = pytest.CaptureFixture[str]
SSH = """#!{python}
import os, socket, sys
here, there = sys.argv[sys.argv.index("-L") + 1].split(":")
target = sys.argv[-2]
with open("{log}", "a") as log:
    print(target, file=log)
if target.endswith("gone"):
    sys.exit("ssh: connect to host gone port 22: No route to host")
if os.path.exists(there):
    os.symlink(there, here)
    os.write(1, b"o")  # this user may open it
    sys.exit(sys.stdin.read())
listening = socket.socket(socket.AF_UNIX)
listening.bind(here)
listening.listen()
os.write(1, b"o")
while True:
    listening.accept()[0].close()
"""


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ServedSocket]:
    program = tmp_path / "bin" / "ssh"
    program.parent.mkdir()
    program.write_text(SSH.format(python=sys.executable, log=tmp_path / "asked"))
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=":")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.delenv("SWARM_SOCKET", raising=False)
    served = ServedSocket(tmp_path / "control.sock")
    yield served
    served.close()


def test_context_skips_unreachable_manager_and_prints_cluster_name(node: ServedSocket, capsys: Text) -> None:
    assert main(["context", "add", "prod", f"ssh://ana@gone,m2{node.path}"]) == CommandExitCode.OK
    capsys.readouterr()
    assert main(["service", "ls"]) == CommandExitCode.OK
    output = capsys.readouterr()
    assert output.out.startswith("ID")
    assert "prod, through ana@m2" in output.err


def test_context_skips_host_without_running_node(node: ServedSocket, capsys: Text, tmp_path: Path) -> None:
    (tmp_path / "config").mkdir()
    assert main(["-s", f"ssh://m1,m2{tmp_path}/nobody.sock", "service", "ls"]) == CommandExitCode.UNAVAILABLE
    assert "m1: no node is responding; m2: no node is responding" in capsys.readouterr().err


def test_commands_use_local_node_with_socket_flag_or_local_context(node: ServedSocket, capsys: Text) -> None:
    assert main(["context", "add", "prod", "ssh://gone"]) == CommandExitCode.OK
    assert main(["-s", node.path, "service", "ls"]) == CommandExitCode.OK
    assert "through" not in capsys.readouterr().err
    assert main(["service", "ls"]) == CommandExitCode.UNAVAILABLE
    assert "No route to host" in capsys.readouterr().err
    assert main(["context", "use", "here"]) == CommandExitCode.OK
    assert main(["context", "ls"]) == CommandExitCode.OK
    assert "here *" in capsys.readouterr().out
    assert main(["context", "rm", "prod"]) == CommandExitCode.OK
    assert main(["context", "use", "prod"]) == CommandExitCode.USAGE


@pytest.mark.parametrize(
    "content", ["", "{}", "[]", '{"addresses": {"a": 1}, "current": ""}', '{"addresses": {}, "current": "a"}']
)
def test_corrupt_contexts_file_never_redirects_commands(
    node: ServedSocket, capsys: Text, tmp_path: Path, content: str
) -> None:
    file = tmp_path / "config" / "swarmbus" / "contexts.json"
    file.parent.mkdir(parents=True)
    file.write_text(content)
    for command in (["service", "ls"], ["context", "ls"], ["context", "use", "here"]):
        assert main(command) == CommandExitCode.USAGE
        assert str(file) in capsys.readouterr().err
    assert main(["__complete", "context", "use", ""]) == CommandExitCode.OK
    assert main(["-s", node.path, "service", "ls"]) == CommandExitCode.OK


def test_unknown_context_error_mentions_context(node: ServedSocket, capsys: Text) -> None:
    assert main(["-s", "prdo", "service", "ls"]) == CommandExitCode.UNAVAILABLE
    assert "there is no context 'prdo' either" in capsys.readouterr().err


def test_shell_completion_offers_no_local_object_names_when_remote_context_is_selected(
    node: ServedSocket, capsys: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    with BlockingClient(node.path) as client:
        client.services.create(service_spec("web", command=["true"]))
    monkeypatch.setenv("SWARM_SOCKET", node.path)
    assert main(["__complete", "service", "ps", ""]) == CommandExitCode.OK
    assert capsys.readouterr().out.startswith("web")
    assert main(["context", "add", "prod", "ssh://m2"]) == CommandExitCode.OK
    capsys.readouterr()
    monkeypatch.setenv("SWARM_SOCKET", "prod")
    assert main(["__complete", "service", "ps", ""]) == CommandExitCode.OK
    assert capsys.readouterr().out == ""
    assert main(["__complete", "context", "use", ""]) == CommandExitCode.OK
    assert capsys.readouterr().out == "here\tthe local node\nprod\tssh://m2\n"


@pytest.mark.parametrize(
    ("target", "expected_args"),
    [
        ("m1", "-- m1"),
        ("root@m1", "-l root -- m1"),
        ("ana@m1:2222", "-l ana -p 2222 -- m1"),
        ("root@fd00::6", "-l root -- fd00::6"),
        ("root@[fd00::6]:2222", "-l root -p 2222 -- fd00::6"),
        ("ana@corp.example@m1", "-l ana@corp.example -- m1"),
        ("::1", "-- ::1"),
    ],
)
def test_ssh_receives_user_and_host_separately(target: str, expected_args: str) -> None:
    assert " ".join(ssh_target_args(target)) == expected_args


@pytest.mark.parametrize("address", ["ssh://", "ssh://a,,b", "ssh://-oProxyCommand=x", "ssh://a,-b", "m1", "ssh://a b"])
def test_invalid_manager_address_is_rejected(address: str) -> None:
    with pytest.raises(InvalidArgument, match=r"ssh://root@m1|must be an ssh address"):
        parse_ssh_address(address)
