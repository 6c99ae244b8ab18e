"""Tests that an application is built for the architectures of its eligible nodes, regardless of the deploying host."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.architectures import (
    check_command_executables,
    choose_architectures,
    describe_executables,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeDescription, NodeStatus
from swarmbus.kit.model.specs import Annotations, ContainerSpec, NodeSpec, Placement, Platform, ServiceSpec, TaskSpec


def node(name: str, architecture: str, *, driver: str = "process", archived: bool = False, **labels: str) -> Node:
    return Node(
        id=NodeId(name),
        spec=NodeSpec(annotations=Annotations(labels=labels)),
        description=NodeDescription(
            hostname=name, platform=Platform(architecture=architecture, os="linux"), drivers=(driver,)
        ),
        status=NodeStatus(archived=archived),
    )


NODES = (
    node("n1", "x86_64", ssd="yes"),
    node("n2", "aarch64"),
    node("n3", "aarch64", driver="docker"),
    node("n4", "riscv64", archived=True),
    node("n5", "armv7l"),
)


def service(*constraints: str, architecture: str | None = None) -> ServiceSpec:
    platforms = () if architecture is None else (Platform(architecture=architecture, os="linux"),)
    placement = Placement(constraints=constraints, platforms=platforms)
    return ServiceSpec(annotations=Annotations(name="web"), task=TaskSpec(placement=placement))


def chosen(*specs: ServiceSpec, compiled: str | None = None) -> dict[str, tuple[str, ...]]:
    own = () if compiled is None else (Platform(architecture=compiled, os="linux"),)
    return dict(choose_architectures(NODES, specs, own).nodes)


FILES = frozenset({"server"})
BOTH = {"aarch64": ("n2",), "x86_64": ("n1",)}


def test_eligible_nodes_determine_architectures() -> None:
    assert chosen(service()) == BOTH
    assert chosen(service("node.platform.arch==x86_64")) == {"x86_64": ("n1",)}
    assert chosen(service("node.platform.arch != x86_64")) == {"aarch64": ("n2",)}
    assert chosen(service("node.labels.ssd==yes"), service("node.hostname==n2")) == BOTH, (
        "the application must be built for both architectures"
    )
    assert chosen(service(architecture="arm64")) == {"aarch64": ("n2",)}, (
        "the stack file's `platform` must select the architecture"
    )


def test_build_targets_all_architectures_when_no_node_matches_constraint() -> None:
    assert chosen(service("node.labels.gpu==yes")) == BOTH
    assert chosen(service("nothing")) == BOTH, "an invalid constraint must be left for service creation to report"


def test_compiled_executable_limits_build_to_its_architecture() -> None:
    assert chosen(service(), compiled="amd64") == {"x86_64": ("n1",)}
    assert chosen(service(), compiled="386") == BOTH, "an executable that matches no node must be ignored"


def test_unsupported_architectures_are_skipped_or_reported() -> None:
    old = tuple(replace(each, description=NODES[4].description) for each in NODES)
    with pytest.raises(FailedPrecondition, match="the nodes use armv7l"):
        choose_architectures(old, (service(),), ())


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        (b"\xcf\xfa\xed\xfe", "server is compiled for macOS, but the nodes run Linux on x86_64"),
        (b"MZ", "compiled for Windows"),
        (b"\x7fELF\x02\x01" + bytes(12) + b"\xb7\x00", "compiled for aarch64, but the nodes run Linux on x86_64"),
        (b"\x7fELF\x02\x01" + bytes(12) + b"\x3e\x00", ""),
        (b"\x7fELF\x01\x01" + bytes(12) + b"\x03\x00", ""),
        (b"#!/bin/sh", ""),
    ],
)
def test_executable_for_other_operating_system_is_rejected(tmp_path: Path, head: bytes, expected: str) -> None:
    (tmp_path / "server").write_bytes(head)
    for command in (("./server", "--port", "80"), ("sh", "-c", "exec env A=b ./server --port $PORT")):
        spec = service("node.platform.arch==x86_64")
        spec = replace(spec, task=replace(spec.task, container=ContainerSpec(command=command)))
        if not expected:
            check_command_executables(tmp_path, describe_executables(tmp_path, FILES), NODES, [spec])
            continue
        with pytest.raises(InvalidArgument, match=expected) as caught:
            check_command_executables(tmp_path, describe_executables(tmp_path, FILES), NODES, [spec])
        assert "GOOS=linux" in str(caught.value)


def test_command_that_is_not_uploaded_is_rejected(tmp_path: Path) -> None:
    for name in ("dist/server", ".venv/bin/python"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("")
    for executable, hint in (
        ("./dist/server", "x-include: [dist/server]"),
        (".venv/bin/python", "use python without a path"),
    ):
        spec = service()
        spec = replace(spec, task=replace(spec.task, container=ContainerSpec(command=(executable,))))
        with pytest.raises(InvalidArgument, match=f"{executable} is not included in the upload") as caught:
            check_command_executables(tmp_path, describe_executables(tmp_path, FILES), NODES, [spec])
        assert hint in str(caught.value)


@pytest.mark.parametrize(
    "command",
    [(), ("server",), ("python", "./server"), ("../server",), ("sh", "-c", "run 'it"), ("sh", "-c"), ("x" * 5000,)],
)
def test_executable_format_check_ignores_files_that_command_does_not_run(
    tmp_path: Path, command: tuple[str, ...]
) -> None:
    (tmp_path / "server").write_bytes(b"MZ")
    spec = service()
    check_command_executables(
        tmp_path,
        describe_executables(tmp_path, FILES),
        NODES,
        [replace(spec, task=replace(spec.task, container=ContainerSpec(command=command)))],
    )
