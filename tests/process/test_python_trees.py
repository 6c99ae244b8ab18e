"""Tests that a bundled interpreter with an application's packages is relocatable, and that errors include a remedy."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.images.architectures import TargetArchitectures
from swarmbus.operations.images.python_runtime import UNUSED_S, build_python_runtimes
from swarmbus.operations.images.requirements import has_requirements
from swarmbus.operations.images.uv import find_uv
from tests.support.python_trees import FOREIGN_ARCH, INTERPRETER, NATIVE_ARCH, full_version, uv_environment, write_wheel

needs_uv = pytest.mark.skipif(
    not find_uv() or not INTERPRETER, reason="needs uv and an interpreter in a directory of its own"
)


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with an application, in which uv works offline.

    Its path is long, because scripts then get a different shebang.
    """
    tmp_path = tmp_path / ("far/" * 40)
    tmp_path.mkdir(parents=True, exist_ok=True)
    for name, value in uv_environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    write_wheel(tmp_path, "greet", "hello")
    (tmp_path / "app").mkdir()
    return tmp_path


def build_tree(workspace: Path, directory: str = "app") -> Path:
    return build_python_runtimes(
        workspace / directory, workspace / "trees", SystemClock(), TargetArchitectures({NATIVE_ARCH: ("n1",)})
    )[NATIVE_ARCH]


def build_trees_for_both_architectures(workspace: Path) -> dict[str, Path]:
    both = TargetArchitectures({NATIVE_ARCH: ("n1",), FOREIGN_ARCH: ("n4", "n5")}, ("shop_web",))
    return build_python_runtimes(workspace / "app", workspace / "trees", SystemClock(), both)


@needs_uv
def test_bundled_python_environment_is_relocatable_and_cached(workspace: Path) -> None:
    (workspace / "app/requirements.txt").write_text("greet==1.0\n")
    assert has_requirements(workspace / "app")
    tree = build_tree(workspace)
    assert build_tree(workspace) == tree
    carried = workspace / "elsewhere"
    tree.rename(carried)
    output = subprocess.run(
        ("greet",), env={"PATH": f"{carried}/bin:/usr/bin"}, capture_output=True, text=True, check=False
    )
    assert output.stdout == "hello\n", output.stderr
    compiled = list(carried.rglob("greet*.pyc"))
    assert compiled
    assert compiled[0].read_bytes()[4:8] == b"\x01\x00\x00\x00", "bytecode must not depend on file timestamps"

    old = workspace / "trees/old"
    old.mkdir()
    long_ago = SystemClock().wall() - UNUSED_S - 1
    os.utime(old, (long_ago, long_ago))
    (workspace / "app/requirements.txt").write_text("# none\n")
    assert build_tree(workspace) != tree
    assert not old.exists()


@needs_uv
def test_missing_package_reports_uv_error_and_leaves_nothing(workspace: Path) -> None:
    (workspace / "app/requirements.txt").write_text("nosuch==1.0\n")
    with pytest.raises(FailedPrecondition, match="nosuch"):
        build_tree(workspace)
    assert list((workspace / "trees").iterdir()) == []
    (workspace / "app/.python-version").write_text("3.5\n")
    with pytest.raises(FailedPrecondition, match="uv python install"):
        build_tree(workspace)


@needs_uv
def test_included_requirements_files_are_installed_and_affect_cache_key(workspace: Path) -> None:
    write_wheel(workspace, "other", "hello")
    (workspace / "app/requirements.txt").write_text("-r more/base.txt\n")
    (workspace / "app/more").mkdir()
    (workspace / "app/more/base.txt").write_text("-r ../requirements.txt\ngreet==1.0\n")
    first = build_tree(workspace)
    assert (first / "bin/greet").exists()
    (workspace / "app/more/base.txt").write_text("other==1.0\n")
    assert (build_tree(workspace) / "bin/other").exists()

    compiling = (find_uv(), "pip", "compile", "-q", "requirements.txt", "--format", "pylock.toml", "-o", "pylock.toml")
    subprocess.run(compiling, cwd=workspace / "app", check=True)
    assert (build_tree(workspace) / "bin/other").exists()


@needs_uv
@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("-e .", "its files are uploaded anyway"),
        (".", "its files are uploaded anyway"),
        ("./lib[extra]", "its files are uploaded anyway"),
        ("--editable=./lib", "its files are uploaded anyway"),
        ("-e ../shared[extra]", "build one with `uv build --wheel ../shared -o wheels`"),
    ],
)
def test_local_path_requirement_is_rejected(workspace: Path, line: str, hint: str) -> None:
    (workspace / "app/lib").mkdir()
    (workspace / "shared").mkdir()
    (workspace / "app/requirements.txt").write_text(f"greet==1.0\n{line}\n")
    with pytest.raises(InvalidArgument, match="a package from a directory") as caught:
        build_tree(workspace)
    assert hint in str(caught.value)


@needs_uv
def test_python_environment_is_built_for_each_node_architecture(workspace: Path) -> None:
    python = f"cp{sys.version_info[0]}{sys.version_info[1]}"
    write_wheel(workspace, "greet", "goodbye", f"{python}-{python}-manylinux_2_28_{FOREIGN_ARCH}")
    (workspace / "app/requirements.txt").write_text("greet==1.0\n")
    trees = build_trees_for_both_architectures(workspace)
    output = {architecture: next(tree.rglob("greet.py")).read_text() for architecture, tree in trees.items()}
    assert "hello" in output[NATIVE_ARCH]
    assert "goodbye" in output[FOREIGN_ARCH], "each node must get the build for its architecture"
    names = {architecture: read_binary_platform(tree / "bin/python") for architecture, tree in trees.items()}
    assert names[NATIVE_ARCH] != names[FOREIGN_ARCH]
    assert list(trees[FOREIGN_ARCH].rglob("greet*.pyc")), "the local interpreter must have compiled the bytecode"
    assert build_tree(workspace) == trees[NATIVE_ARCH]


@needs_uv
def test_package_without_wheel_is_reported_with_affected_nodes(workspace: Path) -> None:
    python = f"cp{sys.version_info[0]}{sys.version_info[1]}"
    write_wheel(workspace, "fast", "hello", f"{python}-{python}-manylinux_2_28_{NATIVE_ARCH}")
    version = f"{sys.version_info[0]}.{sys.version_info[1]}"
    for wanted in ("fast==1.0", "fast"):
        (workspace / "app/requirements.txt").write_text(f"{wanted}\n")
        with pytest.raises(FailedPrecondition) as caught:
            build_trees_for_both_architectures(workspace)
        assert str(caught.value) == f"fast 1.0 has no wheel for Python {version} on {FOREIGN_ARCH} (n4, n5)"
        away = f"exclude these nodes for shop_web with the placement constraint node.platform.arch!={FOREIGN_ARCH}"
        assert caught.value.__notes__ == [f"choose another package or Python version, or {away}"]
    write_wheel(workspace, "other", "hello", f"{python}-{python}-win_amd64")
    (workspace / "app/requirements.txt").write_text("other\n")
    with pytest.raises(FailedPrecondition, match=rf"{NATIVE_ARCH} \(n1\)") as caught:
        build_tree(workspace)
    assert "pip wheel" in caught.value.__notes__[0]


@needs_uv
def test_architecture_without_python_build_is_reported(workspace: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (workspace / "known.json").write_text("{}")
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(workspace / "known.json"))
    (workspace / "app/requirements.txt").write_text("greet==1.0\n")
    nodes = TargetArchitectures(
        {"riscv64": tuple(f"n{number}" for number in range(7)), NATIVE_ARCH: ("n9",)}, ("web", "mail")
    )
    with pytest.raises(FailedPrecondition) as caught:
        build_python_runtimes(workspace / "app", workspace / "trees", SystemClock(), nodes)
    version = full_version()
    assert str(caught.value) == f"uv has no cpython-{version} on riscv64 (n0, n1, n2, n3, n4 and 2 more)"
    assert "exclude these nodes for web, mail" in caught.value.__notes__[0]


LIBRARY = """
[project]
name = "greet"
version = "0.1"
requires-python = ">=3.11"
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""
WEB = """
[project]
name = "web"
version = "0.1"
requires-python = ">=3.11"
dependencies = ["greet", "other"]
[tool.uv.sources]
greet = {workspace = true}
"""
WORKSPACE = """
[tool.uv.workspace]
members = ["packages/*"]
"""


def run_greeting(tree: Path) -> str:
    run = (str(tree / "bin/python"), "-c", "import greet, other; print(greet.WORDS); other.main()")
    return subprocess.run(run, capture_output=True, text=True, check=True).stdout


@needs_uv
def test_uv_workspace_package_is_bundled_with_its_workspace_dependencies(workspace: Path) -> None:
    write_wheel(workspace, "other", "hello")
    library = workspace / "app/packages/greet"
    for name, content in {
        "pyproject.toml": WORKSPACE,
        "packages/greet/pyproject.toml": LIBRARY,
        "packages/greet/src/greet/__init__.py": "WORDS = 'one'",
        "packages/web/pyproject.toml": WEB,
        "outside/pyproject.toml": WEB,
    }.items():
        (workspace / "app" / name).parent.mkdir(parents=True, exist_ok=True)
        (workspace / "app" / name).write_text(content)
    with pytest.raises(InvalidArgument, match="uv lock"):
        has_requirements(workspace / "app/packages/web")
    locking = (find_uv(), "lock", "-q", "--no-index", "--find-links", str(workspace / "wheels"))
    subprocess.run(locking, cwd=workspace / "app", check=True)
    assert has_requirements(workspace / "app/packages/web")
    with pytest.raises(InvalidArgument, match="uv lock"):
        has_requirements(workspace / "app/outside")

    member = build_tree(workspace, "app/packages/web")
    assert run_greeting(member) == "one\nhello\n"
    assert not [path for path in member.rglob("RECORD") if "uv_cache" in path.read_text()]
    assert build_tree(workspace, "app/packages/web") == member
    assert str(workspace) not in (member / "requirements.txt").read_text(), (
        "the application must not depend on its directory's path"
    )
    assert run_greeting(build_tree(workspace)) == "one\nhello\n", (
        "a workspace that isn't a package must include all members' dependencies"
    )
    (library / "src/greet/__init__.py").write_text("WORDS = 'two'")
    assert run_greeting(build_tree(workspace, "app/packages/web")) == "two\nhello\n"


def test_project_without_lock_is_rejected_unless_it_has_no_dependencies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not has_requirements(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "a"\n')
    assert not has_requirements(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "a"\ndependencies = ["flask"]\n')
    with pytest.raises(InvalidArgument, match="uv lock"):
        has_requirements(tmp_path)
    (tmp_path / "requirements.txt").write_text("flask==3.1\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(FailedPrecondition, match="uv not found"):
        build_tree(tmp_path, "")
