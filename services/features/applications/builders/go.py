"""Compiles the programs of a Go module for the nodes, into the application's ``bin`` directory, as Heroku does."""

from __future__ import annotations

import json
import os
import posixpath
import re
import shlex
import shutil
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from swarmbus.features.applications.builders.pins import Pin
from swarmbus.features.applications.builders.toolchain import BuildCommand, BuildRequest, Toolchain
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.go import GO_MOD, GoProgram, list_go_programs
from swarmbus.features.applications.detection.node import PACKAGE_JSON
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.source_tree import find_source_files, read_optional_text
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.cancelable_process import run_cancelable
from swarmbus.operations.images.platforms import GO_ARCHITECTURES
from swarmbus.operations.packages.build_tools import download_tool
from swarmbus.operations.packages.conda_runtimes import CondaRecipe, get_host_platform
from swarmbus.operations.packages.runtime_request import UnsuitableHost, build_update_error

DISABLE_VARIABLE: Final = "DISABLE_GO"
TIMEOUT_S: Final = 60.0
DOWNLOAD_TIMEOUT_S: Final = 900.0
_DOWNLOAD_SETTINGS: Final = (
    "GOCACHE", "GOMODCACHE", "GOPATH", "GOPROXY", "GONOPROXY", "GOPRIVATE", "GOSUMDB", "GONOSUMDB", "GOINSECURE",
    "GOAUTH", "GOVCS", "GOTOOLCHAIN",
)  # fmt: skip  # several items per line
_GO: Final = CondaRecipe("Go", ("go-nocgo",), r"go/(?!test/|api/|doc/|.*/testdata/|.*_test\.go$).+")
_COMPILERS: Final = {"CC": "gcc", "CXX": "g++"}
"""Go's usual compilers on Linux. The downloaded Go has no default."""
_USES_C: Final = re.compile(r'(?m)^import "C"|"github\.com/mattn/go-sqlite3"|"gorm\.io/driver/sqlite"')
"""Matches source that needs cgo. Without cgo, these SQLite drivers compile, but fail when they are used."""
_SWITCHING_MINOR: Final = 21
"""Go 1.21 is the first version that supports GOTOOLCHAIN."""
_OTHER_PLATFORM: Final = "build constraints exclude all Go files"
_HINT: Final = (
    "fix the error above; if modules can't be downloaded, set GOPROXY to a proxy that you can reach, or run "
    "`go mod vendor` where they can"
)


def prepare_go(request: BuildRequest) -> Toolchain | None:
    """Return the toolchain of an application that runs programs of its Go module. Raises a SwarmError."""
    if GO_MOD not in request.files or request.is_set(DISABLE_VARIABLE):
        return None
    tokens = list_command_tokens(request.directory, request.start_commands)
    if not (programs := _select_programs(request, tokens)):
        return None
    architectures = list(request.choose_architectures().nodes)
    sources = find_source_files(request.directory, ".go")
    uses_c = any(_USES_C.search(read_optional_text(request.directory / each)) for each in sources)
    go = shutil.which("go") or str(download_tool(request, _GO, f">=1.{_SWITCHING_MINOR}") / "go/bin/go")
    settings = _read_go_settings(go)
    version = _read_module_version(request, go) or settings["GOVERSION"]
    pin = Pin("Go", version)
    if newer := _find_newer_toolchain(request, go, version, pin.read_runtime(request, "go")):
        settings["GOTOOLCHAIN"] = settings["GOVERSION"] = version = newer
    version = f"Go {version.removeprefix('go')}"
    env = {"GOOS": "linux", "CGO_ENABLED": str(int(uses_c)), "GOFLAGS": "-trimpath -buildvcs=false"}
    env |= {name: program for name, program in _COMPILERS.items() if settings.get(name) == os.devnull}
    if (env | dict(request.env))["CGO_ENABLED"] == "1" and not request.command and "CC" not in request.env:
        _check_c_compiler(architectures)
    if len(architectures) == 1:
        env["GOARCH"] = GO_ARCHITECTURES[architectures[0]]
    paths = ", ".join(f"bin/{each.name}" for each in programs)
    return Toolchain(
        summary=f"{'built' if request.command else paths} from {version}",
        version=version,
        warnings=(f"the go command isn't uploaded to the nodes; run {paths} instead",) if "go" in tokens else (),
        task_path=("bin",),
        build_path=(Path(settings["GOROOT"], "bin"),),
        build_env=env,
        host_env={name: settings[name] for name in _DOWNLOAD_SETTINGS if settings.get(name)}
        | {"NETRC": os.environ.get("NETRC") or os.path.expanduser("~/.netrc")},
        build_commands=tuple(
            # Skip a program for another platform, such as WebAssembly, unless a process runs it.
            BuildCommand(line, _HINT, () if each.name in map(posixpath.basename, tokens) else (_OTHER_PLATFORM,))
            for each in programs
            for line in _list_lines(each, architectures)
        ),
        discarded=("vendor",) if "vendor/modules.txt" in request.files else (),
        pins=pin.encode({"go": newer.removeprefix("go")} if newer else {}),
        cache_key=settings["GOVERSION"],
    )


def _check_c_compiler(architectures: list[str]) -> None:
    """Raise UnsuitableHost unless this host can compile C for the nodes."""
    if architectures != [get_host_platform()]:
        raise UnsuitableHost(
            f"the module uses cgo, so it must be built on Linux on {' and '.join(architectures)}",
            hint="run it on nodes of one architecture, and deploy with --build cluster",
        )
    if not any(map(shutil.which, ("gcc", "clang"))):
        raise UnsuitableHost(
            "the module uses cgo, but no C compiler is installed",
            hint="install gcc on this computer; on Debian or Ubuntu, run `sudo apt install build-essential`",
        )


def _select_programs(request: BuildRequest, tokens: Collection[str]) -> list[GoProgram]:
    """Return the programs to build: all of them, unless the application runs something other than its Go source."""
    uploaded = [request.directory / each for each in set(tokens).intersection(request.files)]
    if any(each.is_file() and read_binary_platform(each) is not None for each in uploaded):
        return []
    programs = list_go_programs(request.directory)
    if {*DEPENDENCY_FILES, PACKAGE_JSON}.isdisjoint(request.files):
        return programs
    names = set(map(posixpath.basename, tokens))
    return programs if any(each.name in names for each in programs) else []


def _list_lines(program: GoProgram, architectures: list[str]) -> Iterator[str]:
    """Yield the commands that create ``bin/NAME``. For several architectures, that file is a script that picks one."""
    name, package = shlex.quote(program.name), shlex.quote(program.package)
    if len(architectures) == 1:
        yield f"go build -o bin/{name} {package}"
        return
    for each in architectures:
        yield f"GOARCH={GO_ARCHITECTURES[each]} go build -o bin/{name}.{each} {package}"
    yield rf"""printf '#!/bin/sh\nexec "$0.$(uname -m)" "$@"\n' > bin/{name} && chmod +x bin/{name}"""


def _run_go(request: BuildRequest, go: str, directory: Path, *args: str, toolchain: str = "") -> str:
    """Return the output of a command that may first download a toolchain. Raises FailedPrecondition."""
    env = {**os.environ, "GOFLAGS": ""} | ({"GOTOOLCHAIN": toolchain} if toolchain else {})
    done = run_cancelable((go, *args), f"go {args[0]}", request.canceled, DOWNLOAD_TIMEOUT_S, cwd=directory, env=env)
    if done.returncode:
        raise FailedPrecondition(done.stderr.strip())
    return done.stdout.strip()


def _read_module_version(request: BuildRequest, go: str) -> str:
    """Return the toolchain that the module selects, such as ``go1.24.3``, which can be newer than the installed one."""
    try:
        output = _run_go(request, go, request.directory, "env", "-json", toolchain=request.env.get("GOTOOLCHAIN", ""))
    except FailedPrecondition:  # The build reports the same error, with a remedy.
        return ""
    return str(json.loads(output)["GOVERSION"])


def _find_newer_toolchain(request: BuildRequest, go: str, current: str, pinned: str) -> str:
    """Return the patch release that this or an earlier update selected, if any. Raises FailedPrecondition."""
    name, selected = f"Go {current.removeprefix('go')}", pinned and f"go{pinned}"
    if request.env.get("GOTOOLCHAIN"):
        if request.updates_runtimes:
            request.report(f"warning: the application's GOTOOLCHAIN selects {name}; to update it, unset that variable")
        return ""
    if not request.updates_runtimes:
        return selected
    found = re.match(r"go1\.(\d+)(?:\.(\d+))?", current)
    if found is None or int(found[1]) < _SWITCHING_MINOR:
        raise FailedPrecondition(
            f"cannot update {name}: it can't download other toolchains",
            hint="install a current Go from https://go.dev/dl/ and deploy again",
        )
    try:
        newest = _run_go(request, go, Path("/"), "list", "-m", "-f", "go{{.Version}}", f"go@1.{found[1]}")
        patch = newest.removeprefix(f"go1.{found[1]}.")
        if patch.isdigit() and int(patch) > int(found[2] or -1):
            _run_go(request, go, Path("/"), "version", toolchain=newest)  # Downloads and verifies the toolchain.
            selected = newest
    except FailedPrecondition as failure:
        raise build_update_error(name, failure) from None
    return selected


def _read_go_settings(go: str) -> dict[str, str]:
    try:
        output = subprocess.check_output((go, "env", "-json"), cwd="/", stderr=subprocess.PIPE, timeout=TIMEOUT_S)
        return {name: str(value) for name, value in json.loads(output).items()}
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        reason = f"`go env` failed: {(getattr(error, 'stderr', b'') or b'').decode(errors='replace').strip() or error}"
    raise FailedPrecondition(
        f"cannot build the programs of {GO_MOD}: {reason}",
        hint="install Go from https://go.dev/dl/ on this computer, and deploy again",
    )
