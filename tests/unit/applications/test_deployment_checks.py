"""Tests the checks that warn when a deployment would succeed but not work as expected."""

from __future__ import annotations

import os
import platform
import shutil
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.agent.shell.port_locator import list_listening_ports
from swarmbus.client.build import service_spec
from swarmbus.features.applications.builders.binaries import check_binaries, select_binaries
from swarmbus.features.applications.detection.production_checks import (
    warn_about_missing_services,
)
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.specs import Placement, Platform
from swarmbus.kit.runtime.host.executable_headers import read_elf_requirements
from swarmbus.operations.images.platforms import choose_image_platform
from tests.support.inputs.source_apps import write_files
from tests.support.simulated.convergence import a_node

OWN = platform.machine()
OTHER, OTHER_PLATFORM = ("aarch64", "linux/arm64") if OWN == "x86_64" else ("x86_64", "linux/amd64")


def test_undeployed_worker_and_volume_cause_warnings(tmp_path: Path) -> None:
    write_files(tmp_path, {"requirements.txt": "celery[redis]"})
    assert "uses celery, but no worker" in next(warn_about_missing_services(tmp_path, {"web": "a", "release": "b"}))
    assert not list(warn_about_missing_services(tmp_path, {"web": "a", "jobs": "b"}))


@pytest.mark.parametrize(
    ("name", "is_checked"),
    [
        ("node_modules/term-size/vendor/macos/term-size", False),
        ("node_modules/clipboardy/fallbacks/linux/xsel", False),
        ("node_modules/@esbuild/darwin-arm64/bin/esbuild", True),
        ("node_modules/sqlite/prebuilds/darwin/sqlite.node", True),
        ("bin/macos/server", True),
    ],
)
def test_desktop_programs_in_packages_are_not_checked(tmp_path: Path, name: str, is_checked: bool) -> None:
    shutil.copyfile(shutil.which("git"), write_files(tmp_path, {name: "#!"}) / name)
    assert bool(select_binaries(tmp_path, [name])) == is_checked


def test_binaries_are_checked_against_architecture_and_libraries_of_nodes(tmp_path: Path) -> None:
    name = "node_modules/@a/tool/bin/tool"
    write_files(tmp_path, {name: "#!", "run.sh": "#!/bin/sh"})
    shutil.copyfile(shutil.which("git"), tmp_path / name)
    binaries = select_binaries(tmp_path, [name, "run.sh"])
    assert f"binaries in @a/tool don't run on {OTHER}" in next(check_binaries(binaries, (), OTHER, 0, supplied=()))
    glibc, libraries = check_binaries(binaries, (), OWN, 1, supplied=())
    assert "but a node has 2.1" in glibc
    assert "libz.so.1" in libraries
    assert "libc.so" not in libraries
    with pytest.raises(FailedPrecondition, match="tool needs glibc"):
        list(check_binaries(binaries, {"tool"}, OWN, 1, supplied=()))
    os.truncate(tmp_path / name, 1000)
    assert read_elf_requirements(tmp_path / name) == (0, [])


def test_dockerfile_is_built_for_architecture_of_nodes() -> None:
    def choose(*architectures: str, named: tuple[Platform, ...] = ()) -> str:
        node, spec = a_node("n1"), service_spec("web", command=("a",))
        platforms = (Platform(os="linux", architecture=each) for each in architectures)
        nodes = [replace(node, description=replace(node.description, platform=each)) for each in platforms]
        return choose_image_platform(
            nodes, [replace(spec, task=replace(spec.task, placement=Placement(platforms=named)))]
        )

    assert [choose(OWN), choose(OWN, OTHER), choose(OTHER)] == ["", "", OTHER_PLATFORM]
    assert choose(OWN, named=(Platform(os="linux", architecture=OTHER),)) == OTHER_PLATFORM


def test_listening_ports_of_process_are_found() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert server.getsockname()[1] in list_listening_ports(os.getpid())
