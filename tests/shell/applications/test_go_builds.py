"""Tests which Go programs are built, and for which platforms."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.go import prepare_go
from swarmbus.features.applications.builders.packaging import build_app_files
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from tests.support.inputs.source_apps import create_build_request, write_files

MAIN = 'package main\nfunc main() { println("hello") }\n'
FILES = {"go.mod": "module example.org/shop\n", "main.go": MAIN, "cmd/jobs/main.go": MAIN}
GO_PATH = f"{sys.prefix}/go/bin{os.pathsep}{os.environ['PATH']}"
FAKE_GO = """#!/bin/sh
[ "$1" != env ] || exec /bin/echo '{"GOVERSION": "go1.0", "GOROOT": "/missing", "GOPROXY": "off"}'
mkdir -p bin && printf '#!/bin/sh\\necho %s "$@"\\n' "$GOOS $GOARCH $CGO_ENABLED $GOPROXY $4" > "$3" && chmod +x "$3"
"""
"""Builds a script that prints the settings of its build."""


@pytest.mark.parametrize("architectures", [(platform.machine(),), ("aarch64", "x86_64")])
def test_go_programs_are_compiled_for_architecture_of_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, architectures: tuple[str, ...]
) -> None:
    monkeypatch.setenv("PATH", str(write_files(tmp_path / "tools", {"go": FAKE_GO})), prepend=os.pathsep)
    request = create_build_request(tmp_path, FILES, "shop", architectures=architectures)
    built, _ = build_app_files(request, [prepare_go(request)])
    own = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    assert subprocess.check_output((built / "bin/shop", "-v"), text=True) == f"linux {own} 0 off . -v\n"
    assert subprocess.check_output(built / "bin/jobs", text=True) == f"linux {own} 0 off ./cmd/jobs\n"


def test_go_compiler_is_required_only_when_start_command_needs_binary_built_from_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert prepare_go(create_build_request(tmp_path, FILES | {"server": "\x7fELF" + "\0" * 20}, "./server")) is None
    assert prepare_go(create_build_request(tmp_path, {"requirements.txt": ""}, "gunicorn app")) is None
    monkeypatch.setenv("SWARMBUS_PACKAGE_CACHE", str(tmp_path / "empty"))
    monkeypatch.setenv("SWARMBUS_CONDA_MIRROR", (tmp_path / "empty").as_uri())
    with pytest.raises(UnsuitableHost, match="Go is not installed, and cannot be downloaded"):
        prepare_go(create_build_request(tmp_path, {}, "gunicorn app", "bin/jobs"))


@pytest.mark.parametrize(("architecture", "reason"), [(platform.machine(), "no C compiler"), ("riscv64", "on riscv64")])
def test_cgo_needs_compiler_for_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, architecture: str, reason: str
) -> None:
    monkeypatch.setenv("PATH", str(write_files(tmp_path / "tools", {"go": FAKE_GO})))
    files = FILES | {"native.go": 'package main\nimport "C"\n'}
    request = create_build_request(tmp_path, files, "shop", architectures=(architecture,))
    with pytest.raises(UnsuitableHost, match=reason):
        prepare_go(request)
    assert prepare_go(replace(request, env={"CGO_ENABLED": "0"})) is not None


@pytest.mark.skipif(not shutil.which("go", path=GO_PATH), reason="needs Go: run `make test-deps`")
def test_go_compiler_builds_runnable_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", GO_PATH)
    files = FILES | {"cmd/wasm/main.go": f"//go:build js && wasm\n\n{MAIN}"}
    request = create_build_request(tmp_path, files, "shop", architectures=(platform.machine(),))
    built, _ = build_app_files(request, [prepare_go(request)])
    assert subprocess.check_output(built / "bin/shop", stderr=subprocess.STDOUT) == b"hello\n"


def test_go_update_selects_newest_patch_of_module_toolchain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = """#!/bin/sh
    [ -f go.mod ] && version=go1.24.2 || version=go1.22.0
    case "$*" in
        env*) printf '{"GOVERSION": "%s", "GOROOT": "/missing"}' $version;;
        list*go@1.24) echo go1.24.11;;
        version) [ "$GOPROXY" != off ];;
    esac"""
    monkeypatch.setenv("PATH", str(write_files(tmp_path / "tools", {"go": script})), prepend=os.pathsep)
    monkeypatch.setenv("GOPROXY", "off")
    request = create_build_request(tmp_path, FILES, "shop")
    with pytest.raises(FailedPrecondition, match="cannot update Go"):
        prepare_go(replace(request, updates_runtimes=True))
    assert prepare_go(request).version == "Go 1.24.2"
    monkeypatch.delenv("GOPROXY")
    assert (updated := prepare_go(replace(request, updates_runtimes=True))).version == "Go 1.24.11"
    assert prepare_go(replace(request, pins=updated.pins)).host_env["GOTOOLCHAIN"] == "go1.24.11"
