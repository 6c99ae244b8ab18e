"""Tests the conda packages that an application lists. The channel is a directory, and its programs are shell scripts."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.architectures import TargetArchitectures, check_package_support
from swarmbus.features.applications.builders.packaging import build_app_files, prepare_toolchains
from swarmbus.features.applications.builders.toolchain import RUNTIME_CHANGES, BuildRequest
from swarmbus.features.applications.detection.procfile import (
    find_packages_process,
    read_packages,
    read_procfile_processes,
)
from swarmbus.features.applications.workflows.source.app_detection import detect_app_definition, read_app_definition
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, relocate_directory
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.support.fakes.conda_channel import create_channel, publish
from tests.support.inputs.source_apps import create_build_request, write_files
from tests.support.simulated.convergence import a_node
from tests.support.third_party.python_trees import FOREIGN_ARCH, NATIVE_ARCH

BUILT_AT = "/opt/placehold".ljust(255, "_")
TOOL = {
    "bin/tool": f"#!/bin/sh\ncat {BUILT_AT}/share/data",
    "bin/.tool-post-link.sh": 'echo "$PKG_NAME" > "$PREFIX/share/index"',
    "share/data": "original",
    "etc/conda/activate.d/tool.sh": f'echo noise; [ -d {BUILT_AT}/share ] && export TOOL_HOME="$CONDA_PREFIX/share"',
    "info/paths.json": json.dumps(
        {"paths": [{"_path": x, "prefix_placeholder": BUILT_AT} for x in ("bin/tool", "etc/conda/activate.d/tool.sh")]}
    ),
}


@pytest.fixture(autouse=True)
def channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("SWARMBUS_CONDA_MIRROR", (tmp_path / "channel").as_uri())
    monkeypatch.setenv("SWARMBUS_PACKAGE_CACHE", str(tmp_path / "packages"))
    return create_channel(tmp_path / "channel")


def request_packages(scratch: Path, packages: str, command: str = "", *architectures: str) -> BuildRequest:
    request = create_build_request(scratch, {"main": ""}, "tool", architectures=architectures or (NATIVE_ARCH,))
    return replace(request, packages=tuple(packages.split()), command=command)


def parse_service(directory: Path, text: str) -> StackFile:
    return parse_stack_files([(str(directory / "stack.yml"), f"services: {{{text}}}")], "shop", {}, reader=LOCAL_FILES)


def test_build_uses_and_extends_packages_without_changing_cache(tmp_path: Path, channel: Path) -> None:
    publish(channel, NATIVE_ARCH, "tool", "1.0", TOOL)
    publish(channel, NATIVE_ARCH, "gcc", "1.0", {"bin/compile": "#!/bin/sh"})
    publish(channel, NATIVE_ARCH, "c-compiler", "1.0", {"info/empty": ""}, "gcc")
    line = 'compile && tool > out && echo "#!$(realpath "$(command -v tool)")" > stub && echo new > "$TOOL_HOME/data"'
    request = request_packages(tmp_path, "tool c-compiler", line)
    (toolchain,) = prepare_toolchains(request)
    built, files = build_app_files(request, [toolchain])
    assert {name: (built / name).read_text().strip() for name in files} == {
        "main": "",
        "out": "original",
        "stub": f"#!{PLACEHOLDER}/bin/tool",
        f"{RUNTIME_CHANGES}/conda/share/data": "new",
        f"{RUNTIME_CHANGES}/conda/share/index": "tool",
    }
    assert toolchain.task_env["TOOL_HOME"] == f"{PLACEHOLDER}/share"
    assert not (toolchain.runtimes[NATIVE_ARCH][0] / "conda/bin/compile").exists()
    assert [each.read_text() for each in request.cache.glob("conda/*/*/share/data")] == ["original"] * 2


def test_noarch_package_gets_site_directory_and_entry_points(tmp_path: Path, channel: Path) -> None:
    link = json.dumps({"noarch": {"entry_points": ["greet = greet:cli.main"]}})
    publish(channel, NATIVE_ARCH, "python", "3.12.1", {"bin/python": ""})
    publish(channel, "noarch", "greet", "1", {"site-packages/greet.py": "", "info/link.json": link}, "python >=3")
    prefix = prepare_toolchains(request_packages(tmp_path, "greet"))[0].runtimes[NATIVE_ARCH][0] / "conda"
    assert (prefix / "lib/python3.12/site-packages/greet.py").exists()
    assert (prefix / "bin/greet").read_text().splitlines()[1:] == [
        "from greet import cli",
        "raise SystemExit(cli.main())",
    ]


def test_newest_package_provides_file_that_several_contain(tmp_path: Path, channel: Path) -> None:
    for name in ("a", "c", "b"):
        publish(channel, NATIVE_ARCH, name, "1", {"library": name})
    (tree,) = prepare_toolchains(request_packages(tmp_path, "a b c"))[0].runtimes[NATIVE_ARCH]
    assert (tree / "conda/library").read_text() == "b"


def test_pins_select_only_among_declared_packages(tmp_path: Path, channel: Path) -> None:
    publish(channel, NATIVE_ARCH, "tool", "1.0", {"a": "1.0"})
    request = request_packages(tmp_path, "tool=1")
    pins = prepare_toolchains(request)[0].pins
    for name, version in (("tool", "1.1"), ("tool", "2.0"), ("other", "1")):
        publish(channel, NATIVE_ARCH, name, version, {"a": version})

    def select(text: str, **changes: object) -> str:
        return "".join(prepare_toolchains(replace(request, pins=dict.fromkeys(pins, text), **changes))[0].pins.values())

    assert select("tool=1.0=0 other=1=0 elsewhere::tool=1.1=0") == "tool=1.0=0"
    assert select("tool=2.0=0") == select("tool=1.0=0", updates_runtimes=True) == "tool=1.1=0"
    shutil.rmtree(channel)
    assert select("tool=1.0=0") == "tool=1.0=0"


def test_packages_match_architecture_and_glibc_of_nodes(tmp_path: Path, channel: Path) -> None:
    for architecture in (NATIVE_ARCH, FOREIGN_ARCH):
        publish(channel, architecture, "tool", "1", {"a": architecture})
        publish(channel, architecture, "tool", "2", {"a": ""}, "__glibc >=2.99")
    request = request_packages(tmp_path, "tool", "", NATIVE_ARCH, FOREIGN_ARCH)
    assert (prepare_toolchains(request)[0].runtimes[FOREIGN_ARCH][0] / "conda/a").read_text() == FOREIGN_ARCH
    (built,) = prepare_toolchains(replace(request, command="make"))
    assert list(built.runtimes) == [NATIVE_ARCH]
    assert FOREIGN_ARCH in built.warnings[0]
    newer = TargetArchitectures({NATIVE_ARCH: ("n1",)}, glibc={NATIVE_ARCH: 99})
    with pytest.raises(UnsuitableHost, match=r"glibc 2\.99"):
        prepare_toolchains(replace(request, choose_architectures=lambda: newer))
    with pytest.raises(UnsuitableHost, match=FOREIGN_ARCH):
        prepare_toolchains(request_packages(tmp_path, "tool", "", FOREIGN_ARCH))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("tool rubby", "No candidates were found for rubby"),
        ("tool=1 tool=2", "cannot resolve tool=1, tool=2"),
        ("tool bioconda::samtools", "only from conda-forge"),
        ("-c bioconda samtools", "only from conda-forge"),
        ("tool[channel=other]", "only from conda-forge"),
        ("file:///tool-1-0.conda", "only from conda-forge"),
        ("tool-1-0.conda", "NAME=VERSION"),
        ("ruby 3.3", "NAME=VERSION"),
        ("ruby:3.3", "NAME=VERSION"),
    ],
)
def test_invalid_packages_are_rejected(tmp_path: Path, channel: Path, line: str, message: str) -> None:
    publish(channel, NATIVE_ARCH, "tool", "1", {"a": ""})
    packages = read_packages(write_files(tmp_path, {"Procfile": f"packages: {line} # it's a list"}))
    with pytest.raises((InvalidArgument, FailedPrecondition), match=message):
        prepare_toolchains(request_packages(tmp_path, " ".join(packages)))


@pytest.mark.parametrize("line", ["python sync.py", "./sync", "npm start", "gunicorn a:b", "python -m a", "A=1 sync"])
def test_packages_line_is_process_when_it_is_command(tmp_path: Path, line: str) -> None:
    assert read_procfile_processes(write_files(tmp_path, {"Procfile": f"packages: {line}"})) == {"packages": line}


@pytest.mark.parametrize("line", ['gdal "ruby>=3,<4"', "'gdal ruby>=3,<4'", "gdal, ruby>=3,<4,", "gdal,ruby>=3,<4 # a"])
def test_packages_line_accepts_quotes_and_commas(tmp_path: Path, line: str) -> None:
    assert read_packages(write_files(tmp_path, {"Procfile": f"packages: {line}\r\n"})) == ("gdal", "ruby>=3,<4")


@pytest.mark.parametrize("text", ["# web: moved to stack.yml", "web python app.py"])
def test_unused_invalid_procfile_lists_no_packages(tmp_path: Path, text: str) -> None:
    assert read_packages(write_files(tmp_path, {"Procfile": text})) == ()


def test_packages_line_stays_list_when_process_has_similar_name(tmp_path: Path) -> None:
    write_files(tmp_path, {"Procfile": "packages: ruby\nsync_packages: ruby sync.rb"})
    deployed = parse_service(tmp_path, "sync_packages: {x-driver: process, build: .}").services
    assert not find_packages_process(tmp_path, "shop", deployed)


def test_packages_line_stays_process_when_it_is_deployed(tmp_path: Path) -> None:
    write_files(tmp_path, {"Procfile": "packages: mirror"})
    deployed = parse_service(tmp_path, "packages: {x-driver: process, build: .}").services
    assert find_packages_process(tmp_path, "shop", deployed) == {"packages": "mirror"}
    assert not read_packages(tmp_path, ["mirror"])
    assert not find_packages_process(write_files(tmp_path, {"Procfile": "packages: ruby"}), "shop", deployed)


@pytest.mark.parametrize("value", ["[ruby=3.3, gdal]", "ruby=3.3 gdal"])
def test_packages_of_stack_file_need_nodes_with_glibc(tmp_path: Path, value: str) -> None:
    file = parse_service(tmp_path, f"web: {{x-driver: process, command: a, build: {{x-packages: {value}}}}}")
    assert file.builds["shop_web"].packages == ("ruby=3.3", "gdal")
    with pytest.raises(FailedPrecondition, match=r"no glibc: n1"):
        check_package_support([a_node("n1")], file.services)


def test_heroku_procfile_gets_only_missing_lines(tmp_path: Path) -> None:
    found = read_app_definition(write_files(tmp_path, {"Gemfile": "", "Procfile": "build: rake\nweb: puma"}))
    assert found is not None
    assert [line.split()[0] for line in found.notes[0].splitlines() if "#" not in line] == ["note:", "packages:"]
    with pytest.raises(InvalidArgument) as caught:
        detect_app_definition(write_files(tmp_path, {"composer.json": "", "Procfile": "web: heroku-php-apache2"}), "")
    assert "\n      web: PHP" in caught.value.problems[0].hint
    with pytest.raises(InvalidArgument) as caught:
        detect_app_definition(write_files(tmp_path, {"Procfile": "packages: php (8)"}), "")
    assert "packages: php=8" in caught.value.problems[0].hint


def test_relocation_retains_offsets_and_changes_no_linked_file(tmp_path: Path) -> None:
    content = "\0" * ((1 << 20) - 9) + f"{PLACEHOLDER}/a:{PLACEHOLDER}"
    write_files(tmp_path, {"layer": content, "tree/empty": ""})
    os.link(tmp_path / "layer", tmp_path / "tree/file")
    (tmp_path / "tree/link").symlink_to("../layer")
    (tmp_path / "tree/parent").symlink_to("..")
    relocate_directory(tmp_path / "tree", PLACEHOLDER, "/new")
    assert (tmp_path / "tree/file").read_text() == content.replace(PLACEHOLDER, "/new".ljust(len(PLACEHOLDER), "/"))
    assert (tmp_path / "tree/link").read_text() == content


def test_packages_match_baseline_cpu_of_architecture(tmp_path: Path, channel: Path) -> None:
    for architecture in (NATIVE_ARCH, FOREIGN_ARCH):
        publish(channel, architecture, "tool", "1", {"a": "1"})
        publish(channel, architecture, "tool", "2", {"a": "2"}, f"__archspec 1.* {architecture}")
        publish(channel, architecture, "tool", "3", {"a": "3"}, "__archspec 1.* x86_64_v3")
    (toolchain,) = prepare_toolchains(request_packages(tmp_path, "tool", "", NATIVE_ARCH, FOREIGN_ARCH))
    assert [(tree / "conda/a").read_text() for (tree,) in toolchain.runtimes.values()] == ["2", "2"]
