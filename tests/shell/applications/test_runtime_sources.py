"""Tests where runtimes come from. The channel and the mirrors are local directories, whose programs are shell scripts."""

from __future__ import annotations

import hashlib
import json
import platform
import shutil
import subprocess
import sys
from collections.abc import Mapping
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.go import prepare_go
from swarmbus.features.applications.builders.library_paths import add_library_path
from swarmbus.features.applications.builders.node.distributions import NodeInstallation
from swarmbus.features.applications.builders.node.installation_sources import convert_range, update_host_node
from swarmbus.features.applications.builders.packaging import prepare_toolchains
from swarmbus.features.applications.builders.python import version_choice
from swarmbus.features.applications.builders.python.resolver import Resolver
from swarmbus.features.applications.builders.python.version_choice import choose_interpreter
from swarmbus.features.applications.builders.python.workspace import Workspace
from swarmbus.features.applications.builders.runtime_libraries import add_runtime_libraries
from swarmbus.features.applications.builders.toolchain import Toolchain
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.operations.packages import build_tools, interpreters, uv
from swarmbus.operations.packages.conda_archives import unpack_package
from swarmbus.operations.packages.conda_runtimes import CondaRuntime, CondaSelection
from swarmbus.operations.packages.interpreter_sources import (
    ensure_app_interpreter,
    ensure_node_interpreter,
    update_app_interpreter,
)
from swarmbus.operations.packages.runtime_request import RuntimeRequest
from swarmbus.operations.packages.solver import SUBDIRECTORIES
from swarmbus.operations.packages.uv import find_uv
from tests.support.fakes.conda_channel import create_channel, publish, write_archive
from tests.support.inputs.source_apps import create_build_request
from tests.support.third_party.language_runtimes import build_offline_environment
from tests.support.third_party.python_trees import FOREIGN_ARCH, NATIVE_ARCH

needs_uv = pytest.mark.skipif(not find_uv(), reason="needs uv")


@pytest.fixture(autouse=True)
def channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty channel, on a host without Node.js on which the usual downloads fail."""
    channel = create_channel(tmp_path / "channel")
    if find_uv():
        (tmp_path / "uv").symlink_to(find_uv())
    own = {"PATH": tmp_path, "SWARMBUS_CONDA_MIRROR": channel.as_uri(), "SWARMBUS_PACKAGE_CACHE": tmp_path / "packages"}
    for name, value in (build_offline_environment(tmp_path) | own).items():
        monkeypatch.setenv(name, str(value))
    return channel


def test_nodejs_comes_from_conda_forge_and_then_from_cache(
    tmp_path: Path, channel: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for architecture, versions in {NATIVE_ARCH: "22.3.0 23.0.0 24.0.0", FOREIGN_ARCH: "22.2.0 23.0.0"}.items():
        for version in versions.split():
            files = {"bin/node": f"#!/bin/sh\n# {version}", "lib/node_modules/npm/package.json": '{"version": "10"}'}
            publish(channel, architecture, "nodejs", version, files)
    files = {"package.json": '{"engines": {"node": "22.1 - 23"}}'}
    request = create_build_request(tmp_path, files, "npm start", architectures=(NATIVE_ARCH, FOREIGN_ARCH))
    (first,) = prepare_toolchains(request)
    assert [(trees[0] / "bin/node").read_text().split()[-1] for trees in first.runtimes.values()] == [
        "22.3.0",
        "22.2.0",
    ]
    assert capsys.readouterr().out.count("using Node.js 22.3.0 from conda-forge, because the usual download") == 1
    shutil.rmtree(channel)
    assert prepare_toolchains(request)[0].runtimes == first.runtimes
    assert not capsys.readouterr().out


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ("v20.1.2", [">=20.1.2,<20.1.3"]),
        ("lts/jod", [">=22.0.0,<23.0.0"]),
        (">18.2 <19 || ~20.1.1", [">=18.3.0,<19.0.0|>=20.1.1,<20.1.2|>=20.1.2,<20.2.0"]),
        ("lts/unknown", []),
    ],
)
def test_npm_range_is_converted_to_conda_range(wanted: str, expected: list[str]) -> None:
    assert convert_range(wanted, range(30)) == expected


@needs_uv
@pytest.mark.parametrize(("wanted", "patch"), [("3.12", 10), ("3.12.1", 1), (">=3.12,==3.12.*,~=3.12.0,!=3.12.10", 1)])
def test_python_from_conda_forge_has_requested_version(tmp_path: Path, channel: Path, wanted: str, patch: int) -> None:
    for architecture in SUBDIRECTORIES:
        for version in ((3, 12, 1), (3, 12, 10), (3, 13, 0)):
            script = f"#!/bin/sh\necho '{json.dumps([version, 'cpython', f'cpython-312-{architecture}'])}'"
            publish(channel, architecture, "python", ".".join(map(str, version)), {"bin/python3": script})
    request = create_build_request(tmp_path, {"app.py": ""})
    local = ensure_app_interpreter(request, wanted)
    assert local.target.version == (3, 12, patch)
    foreign = ensure_node_interpreter(request, local, FOREIGN_ARCH)
    assert (foreign / "bin/python3").read_text() == local.program.read_text().replace(NATIVE_ARCH, FOREIGN_ARCH)
    shutil.rmtree(channel)
    assert ensure_node_interpreter(request, ensure_app_interpreter(request, wanted), FOREIGN_ARCH) == foreign


@needs_uv
def test_python_comes_from_uv_when_its_download_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    major, minor, patch = sys.version_info[:3]
    files = {
        f"python/bin/python3.{minor}": f'#!/bin/sh\nexec {Path(sys.executable).resolve()} "$@"',
        f"python/lib/python3.{minor}/_sysconfigdata__linux.py": "# system configuration generated and used by the "
        "sysconfig module\nbuild_time_vars = {}\n",
    }
    release = {"name": "cpython", "arch": {"family": NATIVE_ARCH}, "os": "linux", "libc": "gnu"}
    release |= {"major": major, "minor": minor, "patch": patch}
    release["url"] = write_archive(tmp_path / "python.tar.gz", files).as_uri()
    (tmp_path / "releases.json").write_text(json.dumps({"python": release}))
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(tmp_path / "releases.json"))
    found = ensure_app_interpreter(create_build_request(tmp_path, {"app.py": ""}), f"3.{minor}")
    assert (found.target.full_version, found.is_from_conda) == (platform.python_version(), False)
    assert list((tmp_path / "interpreters").glob("cpython-*/bin"))

    releases = {"python": release, "patch": release | {"patch": patch + 1}, "minor": release | {"minor": minor + 1}}
    (tmp_path / "releases.json").write_text(json.dumps(releases))
    update_app_interpreter(create_build_request(tmp_path, {}), found._replace(request=f">=3.{minor}"))
    installed = {each.resolve().name.split("-")[1] for each in (tmp_path / "interpreters").glob("cpython-*")}
    assert installed == {f"3.{minor}.{patch}", f"3.{minor}.{patch + 1}"}


@pytest.mark.parametrize(
    ("offered", "wanted", "is_used"),
    [("3.15.0a5", "3.15", False), ("3.15.0rc1", "3.15.0rc1", True), ("3.19.0a1", "3.19", True)],
)
def test_outdated_uv_does_not_provide_prerelease_of_released_python(
    tmp_path: Path, channel: Path, monkeypatch: pytest.MonkeyPatch, offered: str, wanted: str, is_used: bool
) -> None:
    script = f"#!/bin/sh\necho '{json.dumps([(3, int(offered[2:4]), 0), 'cpython', 'cpython-3'])}'"
    publish(channel, NATIVE_ARCH, "python", "3.15.0", {"bin/python3": script})
    (program := tmp_path / f"cpython-{offered}-linux-{NATIVE_ARCH}-gnu/bin/python3").parent.mkdir(parents=True)
    program.write_text(script)
    program.chmod(0o755)
    monkeypatch.setattr(interpreters, "run_uv", lambda *_: str(program))
    found = ensure_app_interpreter(create_build_request(tmp_path, {"app.py": ""}), wanted)
    assert (found.program == program) == is_used


@pytest.mark.parametrize(
    ("files", "cause", "variable"),
    [
        ({"package.json": "{}"}, "index.json", "NODEJS_ORG_MIRROR"),
        pytest.param({"requirements.txt": ""}, "uv python install", "UV_PYTHON_INSTALL_MIRROR", marks=needs_uv),
    ],
)
def test_error_names_both_causes_and_mirrors_when_no_download_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], cause: str, variable: str
) -> None:
    monkeypatch.setenv("SWARMBUS_CONDA_MIRROR", "http://127.0.0.1:1")
    expected = rf"(?s){cause}.*conda-forge also failed: .*127\.0\.0\.1:1.*{variable}, or SWARMBUS_CONDA_MIRROR"
    with pytest.raises(FailedPrecondition, match=expected):
        prepare_toolchains(create_build_request(tmp_path, files, "./serve"))


def test_conda_package_cannot_write_outside_its_directory(tmp_path: Path) -> None:
    with pytest.raises(FailedPrecondition, match="is outside the package"):
        unpack_package(write_archive(tmp_path / "a.tar.bz2", {"lib/../../escaped": ""}), tmp_path / "prefix", ".*")
    assert not (tmp_path / "escaped").exists()


@pytest.mark.skipif(not Path("/usr/bin/gcc").exists(), reason="needs gcc")
@pytest.mark.parametrize("spare_tags", [0, 5])
def test_runtime_that_needs_libatomic_gets_it_or_warning(tmp_path: Path, channel: Path, spare_tags: int) -> None:
    program = tmp_path / "runtime/bin/node"
    program.parent.mkdir(parents=True)
    flags = (f"-Wl,--no-as-needed,--spare-dynamic-tags={spare_tags}", "-latomic")
    command = ("gcc", "-xc", "-", "-o", program, *flags)
    subprocess.run(command, input=b"int main(void) {}", env={"PATH": "/usr/bin"}, check=True)
    add_library_path(program)
    subprocess.run(program, check=True)
    request = create_build_request(tmp_path, {"app.js": ""})
    toolchains = [Toolchain(summary="", runtimes={NATIVE_ARCH: [tmp_path / "runtime"]})]
    assert "the nodes must have libatomic.so.1" in add_runtime_libraries(request, toolchains)[0].warnings[0]

    for name in ("libgcc", "libstdcxx", "libgomp", "libzlib"):
        publish(channel, NATIVE_ARCH, name, "1", {"lib/libatomic.so.1": "invalid"})
    _, libraries = add_runtime_libraries(request, toolchains)[0].runtimes[NATIVE_ARCH]
    shutil.copytree(libraries, tmp_path / "runtime", dirs_exist_ok=True)
    # The loader's error shows that the uploaded library takes precedence over the host's.
    assert b"bin/../lib/libatomic.so.1" in subprocess.run(program, capture_output=True, check=False).stderr


def test_nodejs_update_stays_in_major_version_and_applies_to_later_deployments(tmp_path: Path, channel: Path) -> None:
    files = {"bin/node": "#!/bin/sh", "lib/node_modules/npm/package.json": '{"version": "10"}'}
    request = create_build_request(tmp_path, {"package.json": "{}"}, "npm start", architectures=(NATIVE_ARCH,))
    update = replace(request, updates_runtimes=True)
    pins: Mapping[str, str] = {}
    for version, used, expected in (
        ("22.3.0", request, "22.3.0"),
        ("22.4.1", request, "22.3.0"),
        ("24.0.0", update, "22.4.1"),
        ("22.4.2", update, "22.4.2"),
    ):
        publish(channel, NATIVE_ARCH, "nodejs", version, files)
        (found,) = prepare_toolchains(replace(used, pins=pins))
        assert found.version == f"Node.js {expected}"
        pins = found.pins
    shutil.rmtree(channel)
    with pytest.raises(FailedPrecondition, match="cannot update Node"):
        prepare_toolchains(update)
    assert prepare_toolchains(replace(request, pins=pins))[0].version == "Node.js 22.4.2"


def test_nodejs_update_replaces_local_node_with_official_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (release := tmp_path / "mirror/v22.4.1").mkdir(parents=True)
    name = f"node-v22.4.1-linux-{'x64' if NATIVE_ARCH == 'x86_64' else 'arm64'}.tar.gz"
    digest = hashlib.sha256(write_archive(release / name, {"node/bin/node": "#!/bin/sh"}).read_bytes()).hexdigest()
    (release / "SHASUMS256.txt").write_text(f"{digest}  {name}")
    (release.parent / "index.json").write_text('[{"version": "v24.0.0"}, {"version": "v22.4.1"}]')
    monkeypatch.setenv("NODEJS_ORG_MIRROR", release.parent.as_uri())
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    request, local = create_build_request(tmp_path, {"app.js": ""}), NodeInstallation(tmp_path, tmp_path, (22, 3, 0))
    requests = (request, replace(request, updates_runtimes=True))
    assert [update_host_node(each, local).version for each in requests] == [(22, 3, 0), (22, 4, 1)]


@needs_uv
def test_python_update_fetches_newest_patch_from_conda_forge(tmp_path: Path, channel: Path) -> None:
    request = create_build_request(tmp_path, {"app.py": ""})
    for version in ((3, 12, 1), (3, 12, 10), (3, 13, 0)):
        script = f"#!/bin/sh\necho '{json.dumps([version, 'cpython', 'cpython-312'])}'"
        publish(channel, NATIVE_ARCH, "python", ".".join(map(str, version)), {"bin/python3": script})
        current = ensure_app_interpreter(request, ">=3.12")
    assert current.target.version == (3, 12, 1)
    update_app_interpreter(replace(request, updates_runtimes=True), current)
    assert ensure_app_interpreter(request, ">=3.12").target.version == (3, 12, 10)


@needs_uv
@pytest.mark.parametrize("named", ["3.15", ""])
def test_python_keeps_version_of_release_until_update(tmp_path: Path, channel: Path, named: str) -> None:
    request = create_build_request(tmp_path, {".python-version": named})
    for patch, is_update, expected in ((1, False, 1), (2, False, 1), (3, True, 3), (4, False, 3)):
        script = f"#!/bin/sh\necho '{json.dumps([(3, 15, patch), 'cpython', 'cpython-315'])}'"
        publish(channel, NATIVE_ARCH, "python", f"3.15.{patch}", {"bin/python3": script})
        workspace = Workspace(replace(request, updates_runtimes=is_update), tmp_path, request.directory)
        choice = choose_interpreter(workspace, Resolver(workspace, None, extras=()), [NATIVE_ARCH])
        assert choice.interpreter.target.version == (3, 15, expected)
        request = replace(request, pins=workspace.pins)
        for cache in (request.cache, tmp_path / "packages"):
            shutil.rmtree(cache)


@needs_uv
def test_deployed_application_keeps_python_after_default_changes(
    tmp_path: Path, channel: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deploy(requirements: str, pins: Mapping[str, str]) -> tuple[str, Mapping[str, str]]:
        request = replace(create_build_request(tmp_path, {"requirements.txt": requirements}), pins=pins)
        workspace = Workspace(request, tmp_path, request.directory)
        resolver = Resolver(workspace, request.directory / "requirements.txt", extras=())
        return choose_interpreter(workspace, resolver, [NATIVE_ARCH]).interpreter.target.minor_version, workspace.pins

    def find_unsupported(*args: Any) -> tuple[int, list[str]]:
        resolver, *_, candidate, _ = args
        return 0, ["package"] * (f"not {candidate.request}" in resolver.file.read_text())

    for minor in (14, 15):
        script = f"#!/bin/sh\necho '{json.dumps([(3, minor, 1), 'cpython', f'cpython-3{minor}'])}'"
        publish(channel, NATIVE_ARCH, "python", f"3.{minor}.1", {"bin/python3": script})
    monkeypatch.setattr(version_choice, "_find_unsupported_packages", find_unsupported)
    with monkeypatch.context() as previous:
        previous.setattr(version_choice, "DEFAULT_MINOR", 14)
        _, pins = deploy("", {})
    assert [deploy(each, pins)[0] for each in ("", "# changed", "# not 3.14")] == ["3.14", "3.14", "3.15"]
    assert [deploy(each, {})[0] for each in ("", "# not 3.15")] == ["3.15", "3.14"]


def test_missing_uv_and_go_are_downloaded(tmp_path: Path, channel: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (build_tools, uv):
        monkeypatch.setattr(module, "find_uv", lambda: "")
    go = """#!/bin/sh\necho '{"GOVERSION": "go1.26.0", "GOROOT": "/go", "CC": "/dev/null"}'"""
    publish(channel, NATIVE_ARCH, "go-nocgo", "1.26.0", {"go/bin/go": go})
    publish(channel, NATIVE_ARCH, "uv", "1.0", {"bin/uv": "#!/bin/sh\necho downloaded"})
    request = create_build_request(
        tmp_path, {"go.mod": "module shop", "main.go": "package main\nfunc main() {}"}, "shop"
    )
    (build := copy_context()).run(build_tools.ensure_uv, request)
    assert build.run(uv.run_uv, "--version") == "downloaded"
    toolchain = prepare_go(request)
    assert (toolchain.version, toolchain.build_env["CC"]) == ("Go 1.26.0", "gcc")


@pytest.mark.parametrize("runtime", ["nodejs", pytest.param("python", marks=needs_uv)])
def test_unavailable_pin_is_reported_only_when_version_changes(
    tmp_path: Path, channel: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], runtime: str
) -> None:
    install, major = CondaSelection.install, 22 if runtime == "nodejs" else 3

    def install_unless_exact(selection: CondaSelection, request: RuntimeRequest) -> CondaRuntime:
        if ".14.1" in selection.versions[0]:
            raise Unavailable("only the range is cached")
        return install(selection, request)

    monkeypatch.setattr(CondaSelection, "install", install_unless_exact)
    source = {"package.json": "{}"} if runtime == "nodejs" else {".python-version": "3.14"}
    request = create_build_request(tmp_path, source, "npm start", architectures=(NATIVE_ARCH,))
    for patch in (1, 1, 2):
        script = f"#!/bin/sh\necho '{json.dumps([(3, 14, patch), 'cpython', 'cpython-314'])}'"
        files = {
            "bin/python3": script,
            "bin/node": "#!/bin/sh",
            "lib/node_modules/npm/package.json": '{"version": "10"}',
        }
        publish(channel, NATIVE_ARCH, runtime, f"{major}.14.{patch}", files)
        if runtime == "nodejs":
            request = replace(request, pins=prepare_toolchains(request)[0].pins)
        else:
            workspace = Workspace(request, tmp_path, request.directory)
            choose_interpreter(workspace, Resolver(workspace, None, extras=()), [NATIVE_ARCH])
            request = replace(request, pins=workspace.pins)
        assert ("so the version changes" in capsys.readouterr().out) == (patch == 2)
        for cache in (request.cache, tmp_path / "packages"):
            shutil.rmtree(cache)
