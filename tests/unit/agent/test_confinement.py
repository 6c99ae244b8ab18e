"""Tests that a confined native process is rejected unless it can be fully confined, by the client, leader, and node."""

from __future__ import annotations

import dataclasses
import os
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.node_description import DriverFacts, HostFacts, describe_node
from swarmbus.agent.core.task_bundle import Attachment, TaskBundle
from swarmbus.agent.drivers.api import Command, DriverError, Rejected
from swarmbus.agent.drivers.isolation.confinement import (
    build_confined_sandbox_command,
    confine_exec_command,
    confine_launch,
    find_missing_requirement,
)
from swarmbus.agent.drivers.isolation.process import IsolationSettings
from swarmbus.agent.drivers.process.spec import PreparedTaskResources, build_taskd_spec, check_task_supported
from swarmbus.agent.drivers.task_network import get_task_network_namespace
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.agent.taskd.records import TaskSpec as TaskdSpec
from swarmbus.agent.taskd.records import User
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.overlay import JoinNetworksReply
from swarmbus.kit.model.objects import Network, Node
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.validation.validate import validate_service_spec
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.confinement import check_nodes_can_confine, with_confinement
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from tests.support.components.process_tasks import bundle_of

NETWORK = Network(id="n", spec=NetworkSpec(annotations=Annotations(name="n"), driver=DriverConfig(name="overlay")))
ATTACHED = TaskSpec(driver="process", networks=(NetworkAttachmentConfig(target="n"),))
STACK_APP = f"127.0.0.1:4252/site/web:1@sha256:{'0' * 64}"


def container(**fields: Any) -> ContainerSpec:
    return ContainerSpec(**{"command": ("true",), "isolation": "confined", **fields})


def volumes(*targets: str, source: str = "site_data", kind: MountType = MountType.VOLUME) -> ContainerSpec:
    return container(mounts=tuple(Mount(type=kind, source=source, target=target) for target in targets))


def bundle(spec: ContainerSpec) -> TaskBundle:
    return dataclasses.replace(
        bundle_of("t1", spec, spec=ATTACHED),
        attachments=(Attachment(network=NETWORK, addresses=("10.0.0.2",), aliases=(), options={}),),
        overlay=JoinNetworksReply(namespace="task"),
    )


def find_problems(task: TaskSpec) -> str:
    problems = validate_service_spec(ServiceSpec(annotations=Annotations(name="web"), task=task))
    return "\n".join(f"{each.path} {each.reason}" for each in problems)


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (container(user="root"), "container.user"),
        (container(groups=("0",)), "container.groups"),
        (container(capability_add=("SYS_ADMIN",)), "container.capability_add"),
        (volumes("/host", source="/", kind=MountType.BIND), "bind mount"),
        (volumes("/data", source="images"), "image store"),
        (volumes("/usr/bin"), "system directory /usr"),
        (volumes("//data/../etc"), "system directory /etc"),
        (volumes("/var"), "system directory /var/run"),
        (volumes("/lib", source="", kind=MountType.TMPFS), "system directory /lib"),
        (volumes("/data", "/data/link/x"), "inside the volume at /data"),
        (volumes(*(f"/data{number}" for number in range(65))), "at most 64"),
        (container(isolation="none", image=STACK_APP), "must be confined"),
    ],
)
def test_setting_that_weakens_confinement_is_rejected_by_leader_and_node(spec: ContainerSpec, reason: str) -> None:
    assert not find_problems(replace(ATTACHED, container=volumes("/var/lib/data", "/cache")))
    assert reason in find_problems(replace(ATTACHED, container=spec))
    if spec.groups and os.geteuid() != 0:
        reason = "can run tasks only as its own user"  # Without root, the node rejects groups for any task.
    with pytest.raises(DriverError, match=reason):
        check_task_supported(bundle(spec), "")


def test_confined_task_is_rejected_without_sandbox_or_network_namespace() -> None:
    assert "must include an overlay network" in find_problems(TaskSpec(driver="process", container=container()))
    with pytest.raises(Rejected, match="cannot confine the task"):
        check_task_supported(bundle(container()), "bubblewrap is not installed")
    with pytest.raises(Rejected, match="cannot confine the task"):
        check_task_supported(bundle_of("t1", container(), spec=ATTACHED), "")


def test_mount_target_of_confined_task_is_checked_after_template_expansion() -> None:
    expanded = dataclasses.replace(bundle(volumes("/data")), container=volumes("/usr/bin"))
    with pytest.raises(Rejected, match=find_missing_requirement("") or "system directory"):
        check_task_supported(expanded, "")


@pytest.mark.parametrize("target", ["/srv/node/t1/work/link", "/srv"])
def test_volume_of_confined_task_cannot_overlap_working_directory(target: str) -> None:
    spec, work_dir = volumes(target), Path("/srv/node/t1/work")
    task = bundle(spec)
    with pytest.raises(Rejected, match="overlaps a directory that the node provides"):
        build_confined_sandbox_command(
            task,
            spec,
            get_task_network_namespace(task),
            task_dir=work_dir.parent,
            work_dir=work_dir,
            hidden=(),
            visible=(),
            volumes={},
        )


@pytest.mark.system
@pytest.mark.parametrize("isolation", ["confined", "process"])
def test_sandbox_hides_node_state_and_live_volumes_and_writes_only_to_own_data(isolation: str) -> None:
    first, second = volumes("/a", "/b").mounts
    task = bundle(container(isolation=isolation, mounts=(first, replace(second, read_only=True))))
    task = dataclasses.replace(task, original_volume_paths={0: "/live/a", 1: "/live/b"}, task_socket="/lease/socket")
    context = PreparedTaskResources(
        task_dir=Path("/t1"),
        work_dir=Path("/t1/work"),
        files={"SECRETS": "/secrets"},
        python=Path("/python"),
        hidden=(Path("/usr/share"),),
        volumes={0: Path("/own/a"), 1: Path("/own/b")},
        isolation=IsolationSettings(sandboxed=True, uid=7),
        network=get_task_network_namespace(task),
    )
    launch = build_taskd_spec(dataclasses.replace(task, overlay=None), (), context)  # as after a restart of the agent
    args = launch.sandbox
    mounts = {args[at + 2]: (each, args[at + 1]) for at, each in enumerate(args) if each in {"--bind", "--ro-bind"}}
    writable = {target: source for target, (option, source) in mounts.items() if option == "--bind"}
    assert writable == {"/t1/work": "/t1/work", **dict.fromkeys(("/a", "/own/a", "/live/a"), "/own/a")}
    assert mounts["/live/b"] == ("--ro-bind", "/own/b")
    assert {("--tmpfs", "/usr/share"), ("--remount-ro", "/"), ("--cap-drop", "ALL")} <= set(pairwise(args))
    assert (("--tmpfs", "/usr/local/etc") in pairwise(args)) == (isolation == "confined")
    assert {"--unshare-pid", "--unshare-ipc"} <= set(args)
    assert launch.no_new_privileges


def test_restore_test_and_sandboxed_task_are_rejected_without_sandbox() -> None:
    restore_test = dataclasses.replace(bundle_of("t1", container(isolation="process")), is_restore_test=True)
    for task in (restore_test, bundle_of("t1", container(isolation="sandbox"))):
        with pytest.raises(Rejected, match=r"sandbox.*: no bubblewrap"):
            check_task_supported(task, "no bubblewrap")


def test_helpers_running_as_root_do_not_inherit_environment_of_confined_task() -> None:
    spec = TaskdSpec("t1", ("app",), ("PATH=/data", "LD_PRELOAD=x"), "/app", User(7, 7), sandbox=("s",), network=("n",))
    launch = confine_launch(spec, ("KEY",))
    command = confine_exec_command(launch, Command(argv=("ls",), env=("ENV=x",), dir="sub"))
    assert [each for each in (*launch.env, *command.env) if not each.startswith("SWARMBUS_CONFINED_")] == [
        launch.env[0]
    ]
    assert "/data" not in launch.env[0]
    assert command.argv[4:] == ("/app/sub", "PATH", "LD_PRELOAD", "KEY", "ENV", "--", "ls")


def test_task_directory_is_removed_at_any_depth_without_following_links(tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").touch()
    current = os.open(tmp_path, os.O_RDONLY)
    for _ in range(2500):  # This exceeds both the recursion limit and the maximum length of a path.
        os.mkdir("d", dir_fd=current)
        current, previous = os.open("d", os.O_RDONLY, dir_fd=current), current
        os.close(previous)
    os.symlink(tmp_path / "outside", "link", dir_fd=current)
    os.close(current)
    remove_tree(str(tmp_path / "d"))
    assert not (tmp_path / "d").exists()
    assert (tmp_path / "outside/file").exists()


def parse_stack(more: str = "") -> StackFile:
    return parse_stack_files([("f", f"services: {{web: {{x-driver: process, command: run{more}}}}}")], "site", {})


def test_deploy_by_operator_confines_new_processes_but_keeps_isolation_of_existing_ones() -> None:
    file = parse_stack()
    assert with_confinement(file, {}, is_operator=False) == file
    for_operator = with_confinement(file, {}, is_operator=True)
    (spec,) = for_operator.services
    assert is_confined(spec.task)
    assert (
        [each.target for each in spec.task.networks]
        == [each.name for each in for_operator.networks]
        == ["site_default"]
    )
    assert with_confinement(file, {"site_web": spec}, is_operator=False) == for_operator
    assert with_confinement(file, {"site_web": file.services[0]}, is_operator=True) == file
    assert with_confinement(parse_stack(", isolation: confined"), {}, is_operator=False) == for_operator


@pytest.mark.parametrize(
    ("can_confine", "has_overlay", "reason"),
    [(False, True, "n1 has no working sandbox"), (True, False, "n1 does not run as root or does not support overlay")],
)
def test_plan_fails_when_no_node_supports_confined_isolation(
    reason: str, *, can_confine: bool, has_overlay: bool
) -> None:
    def node(*, can_confine: bool, has_overlay: bool) -> Node:
        host = HostFacts(hostname="n1", architecture="x86_64", os="linux", nano_cpus=1, memory_bytes=1)
        facts = {"process": DriverFacts(can_confine=can_confine)}
        return Node(id="n1", description=describe_node(host, (), facts, has_overlay=has_overlay))

    file, unable = parse_stack(", isolation: confined"), node(can_confine=can_confine, has_overlay=has_overlay)
    check_nodes_can_confine(file, (unable, node(can_confine=True, has_overlay=True)))
    with pytest.raises(FailedPrecondition, match=f"must be confined like a container.*{reason}"):
        check_nodes_can_confine(file, (unable,))
