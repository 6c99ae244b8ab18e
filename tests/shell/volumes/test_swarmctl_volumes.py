"""Tests swarmctl's volume subcommands, for both local volumes and cluster volumes."""

from __future__ import annotations

import io
import json
import os
import pty
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.dispatcher.core.local_volumes.requests import pin_volume
from swarmbus.kit.messages.volumes import REMOVE_LOCAL_VOLUME, KeepVolumeRequest
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.storage.local_volumes import DOCKER, HeldVolume, build_local_volume_id, get_volume_key
from swarmbus.kit.model.storage.volumes import AccessMode
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.fakes.control_server import ServedSocket

Text = pytest.CaptureFixture[str]


def nodes(served: ServedSocket) -> dict[str, NodeId]:
    return {node.description.hostname: node.id for node in served.server.state.nodes.values()}


def add(served: ServedSocket, host: str, name: str, *, pinned: bool = False, slot: int = 0, **held: object) -> None:
    """Add a local volume to a node."""
    node, fields = nodes(served)[host], {"made_at": 5.0, "engine": DOCKER, **held}
    volume = HeldVolume(name=name, **fields)  # type: ignore[arg-type]
    volume_id = build_local_volume_id(node, get_volume_key(volume))
    local_volume = LocalVolume(id=volume_id, node_id=node, held=volume, kept=pinned, slot=slot)
    served.call(lambda server: server.commit(create(local_volume)))


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text) -> Iterator[ServedSocket]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    mount = "type=volume,source=data,target=/data"
    assert main(["service", "create", "-d", "--name", "db", "--replicas", "0", "--mount", mount, "postgres"]) == 0
    capsys.readouterr()
    yield control_socket
    control_socket.close()


def run_cli(capsys: Text, *args: str, code: int = CommandExitCode.OK) -> str:
    """Run a command and return its combined output."""
    capsys.readouterr()
    assert main(list(args)) == code
    return "".join(capsys.readouterr())


def test_volume_ls_shows_pinned_node_and_services_using_each_volume(served: ServedSocket, capsys: Text) -> None:
    add(served, "alpha", "data", pinned=True, size_bytes=3 << 30)
    for host in ("alpha", "beta"):
        add(served, host, "cache", size_bytes=1 << 20)
    assert run_cli(capsys, "volume", "ls").splitlines() == [
        "NAME    ON            PINNED   SIZE   USED BY   LAST BACKUP   RESTORE TEST",
        "cache   alpha, beta   no       2MiB   -         -             -",
        "data    alpha         yes      3GiB   db.1      never         -",
    ]
    assert "cache" not in run_cli(capsys, "volume", "ls", "--filter", "pinned=yes")
    template = "{{.Pinned}} {{.RestoreTest}}"
    assert run_cli(capsys, "volume", "ls", "--local", "--filter", "pinned=yes", "--format", template) == "yes -\n"


def test_volume_ls_with_quiet_or_format_flag_lists_only_cluster_volumes_by_default(
    served: ServedSocket, capsys: Text
) -> None:
    add(served, "alpha", "data", pinned=True)
    volume_id = run_cli(capsys, "volume", "create", "--driver", "nas", "films").strip()
    assert run_cli(capsys, "volume", "ls", "-q") == f"{volume_id}\n"
    assert run_cli(capsys, "volume", "ls", "--format", "{{.Name}} {{.Driver}}") == "films nas\n"
    assert run_cli(capsys, "volume", "ls", "--local", "-q") == "data\n"
    assert (
        run_cli(capsys, "volume", "ls", "--local", "--format", "{{.Name}} {{.On}} {{.UsedBy}}") == "data alpha db.1\n"
    )
    [entry] = json.loads(run_cli(capsys, "volume", "ls", "--local", "--json"))
    assert (entry["volume"]["held"]["name"], entry["used_by"]) == ("data", ["db.1"])
    both = run_cli(capsys, "volume", "ls").splitlines()
    assert [line.split()[0] for line in both if line] == ["NAME", "data", "ID", volume_id[:12]]
    assert run_cli(capsys, "volume", "ls", "--cluster").splitlines() == both[3:]


def test_volume_ls_lists_local_volumes_when_format_has_one_of_their_columns(served: ServedSocket, capsys: Text) -> None:
    add(served, "alpha", "data", pinned=True)
    run_cli(capsys, "volume", "create", "--driver", "nas", "--label", "on=a", "films")
    assert run_cli(capsys, "volume", "ls", "--format", "{{.Name}} {{.Pinned}}") == "data yes\n"
    assert run_cli(capsys, "volume", "ls", "--format", "{{.Name}}.on {{.spec.labels.on}}") == "films.on a\n"


def test_volume_ls_does_not_suggest_removed_field_name(served: ServedSocket, capsys: Text) -> None:
    add(served, "alpha", "data")
    for name in ("Drill", "Xyz"):
        error = run_cli(capsys, "volume", "ls", "--local", "--format", f"{{{{.{name}}}}}", code=CommandExitCode.USAGE)
        assert "drilled" not in error
    assert "RestoreTest" in error


def test_volume_ls_with_quiet_flag_prints_hint_when_only_local_volumes_exist(
    served: ServedSocket, capsys: Text
) -> None:
    add(served, "alpha", "data")
    assert run_cli(capsys, "volume", "ls", "-q") == "1 local volume not shown: use --local to list local volumes\n"


def test_volume_inspect_shows_all_nodes_with_volume(served: ServedSocket, capsys: Text) -> None:
    for host in ("alpha", "beta"):
        add(served, host, "cache")
    page = run_cli(capsys, "volume", "inspect", "cache")
    assert [line.split()[-1] for line in page.splitlines() if line.startswith("On node")] == ["alpha", "beta"]
    assert "specify one with --node" in run_cli(
        capsys, "volume", "inspect", "--json", "cache", code=CommandExitCode.FAILED
    )
    assert json.loads(run_cli(capsys, "volume", "inspect", "--json", "--node", "beta", "cache"))["used_by"] == []
    assert "there is no volume 'cash'" in run_cli(capsys, "volume", "inspect", "cash", code=CommandExitCode.NOT_FOUND)


def test_volume_rm_requires_confirmation(served: ServedSocket, capsys: Text, monkeypatch: pytest.MonkeyPatch) -> None:
    add(served, "beta", "data", pinned=True, size_bytes=3 << 30)
    first, second = pty.openpty()
    with closing(os.fdopen(first, "wb", buffering=0)) as user, closing(os.fdopen(second)) as terminal:
        monkeypatch.setattr("sys.stdin", terminal)
        user.write(b"\n")
        prompt = run_cli(capsys, "volume", "rm", "--node", "beta", "data")
        assert prompt.startswith("Remove data from beta (3GiB, created ")
        assert "used by db.1)? This cannot be undone [y/N]" in prompt
        assert served.server.state.local_volumes
        add(served, "alpha", "data")
        server, pin = served.server, KeepVolumeRequest(name="data", node="alpha")
        server.before[REMOVE_LOCAL_VOLUME.name] = lambda: server.commit(*pin_volume(server.state, pin)[0].ops)
        user.write(b"yes\n")
        assert "is now pinned" in run_cli(
            capsys, "volume", "rm", "--node", "alpha", "data", code=CommandExitCode.FAILED
        )
        user.write(b"yes\n")
        run_cli(capsys, "volume", "rm", "--node", "alpha", "data")
        assert [each.node_id for each in server.state.local_volumes.values()] == [nodes(served)["beta"]]


def test_volume_commands_discard_data_only_with_force(served: ServedSocket, capsys: Text) -> None:
    add(served, "beta", "data", pinned=True)
    assert "use --force" in run_cli(capsys, "volume", "pin", "data", "alpha", code=CommandExitCode.FAILED)
    run_cli(capsys, "volume", "create", "--driver", "nas", "films")
    run_cli(capsys, "volume", "rm", "films")
    [volume] = served.server.state.volumes.values()
    assert (volume.pending_delete, volume.spec.access_mode) == (True, AccessMode())
    run_cli(capsys, "volume", "rm", "--force", "films")
    assert not served.server.state.volumes


def test_volume_rm_requires_force_without_terminal(
    served: ServedSocket, capsys: Text, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(served, "beta", "data")
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert "hint: --force" in run_cli(capsys, "volume", "rm", "--node", "beta", "data", code=CommandExitCode.USAGE)
    assert "--node beta data" in run_cli(capsys, "volume", "rm", "data", code=CommandExitCode.NOT_FOUND)
    assert run_cli(capsys, "volume", "rm", "--node", "beta", "--force", "data") == "data\n"


def test_volume_pin_warns_about_tasks_still_using_copy_on_another_node(served: ServedSocket, capsys: Text) -> None:
    run_cli(capsys, "service", "scale", "-d", "db=1")
    [task] = served.server.state.tasks.values()
    where = {node: host for host, node in nodes(served).items()}[str(task.node_id)]  # type: ignore[index]
    other = "alpha" if where == "beta" else "beta"
    for host in ("alpha", "beta"):
        add(served, host, "data")
    output = run_cli(capsys, "volume", "pin", "data", other)
    assert f"data is pinned to {other}" in output
    assert f"db.1 is still running on {where}" in output
    assert "`swarmctl service update --force db`" in output


def test_volume_names_get_prefix_when_docker_and_native_volumes_share_name(served: ServedSocket, capsys: Text) -> None:
    add(served, "beta", "data")
    add(served, "beta", "data", engine="")
    assert run_cli(capsys, "volume", "ls", "--local", "-q") == "node/data\ndocker/data\n"
    assert "both a Docker volume and a node volume are named" in run_cli(
        capsys, "volume", "rm", "--node", "beta", "data", code=CommandExitCode.FAILED
    )
    assert run_cli(capsys, "volume", "rm", "--force", "--node", "beta", "docker/data") == "docker/data\n"
    assert run_cli(capsys, "volume", "ls", "--local", "-q") == "data\n"


def test_cluster_inspect_shows_when_volume_pinning_is_disabled(served: ServedSocket, capsys: Text) -> None:
    run_cli(capsys, "cluster", "update", "--pin-volumes", "never", "--task-history-limit", "3")
    assert "not pinned" in run_cli(capsys, "cluster", "inspect")
    assert "use always or never" in run_cli(
        capsys, "cluster", "update", "--pin-volumes", "no", code=CommandExitCode.USAGE
    )
    run_cli(capsys, "cluster", "update", "--pin-volumes", "always")
    assert "not pinned" not in run_cli(capsys, "cluster", "inspect")


def test_create_scale_and_deploy_commands_print_notices_about_pinned_volumes(
    served: ServedSocket, capsys: Text, tmp_path: Path
) -> None:
    mount = "type=volume,source=files,target=/files"
    create = ("service", "create", "-d", "--name", "files", "--mount", mount, "files:1")
    assert "files is pinned to its volume files: " in run_cli(capsys, *create)
    assert "files" not in run_cli(capsys, "service", "update", "-d", "--env-add", "A=1", "files").splitlines()[1:]
    add(served, "alpha", "files", pinned=True, slot=1)
    bound = ("service", "update", "-d", "--constraint-add", "node.role==worker", "--replicas", "1", "files")
    assert "its volume files is on alpha, which does not satisfy node.role==worker" in run_cli(capsys, *bound)
    file = tmp_path / "stack.yaml"
    file.write_text("services: {db: {image: 'y:1', volumes: ['data:/data']}}\nvolumes: {data: {}}\n")
    planned = run_cli(capsys, "stack", "plan", "-c", str(file), "s")
    notice = "s_db is pinned to its volume s_data: if that node is unavailable, s_db waits for it."
    assert f"! {notice} For a cache, set x-pin: false on the mount" in planned
    assert notice in run_cli(capsys, "stack", "deploy", "-d", "-c", str(file), "s")
    for node, name in (("alpha", "s_data"), ("beta", "s_other")):
        add(served, node, name)
    removed = run_cli(capsys, "stack", "rm", "s")
    assert "its data is retained: to delete it, run `swarmctl volume rm --node alpha s_data`" in removed
    assert "s_other" not in removed


@pytest.mark.parametrize("host", ["alpha", "beta"])
def test_stack_plan_places_tasks_on_node_with_their_volume(
    served: ServedSocket, capsys: Text, tmp_path: Path, host: str
) -> None:
    for node in tuple(served.server.state.nodes.values()):
        able = replace(node, description=replace(node.description, drivers=("docker",)))
        served.call(lambda server, able=able: server.commit(build_update_op(able)))
    add(served, host, "s_data", pinned=True)
    file = tmp_path / "stack.yaml"
    file.write_text("services: {db: {image: 'y:1', volumes: ['data:/data']}}\nvolumes: {data: {}}\n")
    assert f"runs on {host} (1)" in run_cli(capsys, "stack", "plan", "-c", str(file), "s")
