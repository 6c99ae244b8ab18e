"""Tests how a node installs the runtimes of an image from its local image server, shares them, and removes them."""

from __future__ import annotations

import bz2
import io
import os
import platform
import stat
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.addons.images.archive import load_archive
from swarmbus.agent.drivers.api import Rejected, Retention
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.drivers.isolation.confinement import find_missing_requirement
from swarmbus.agent.drivers.process.runtime_cache import RUNTIME_LIMITS, RuntimeCache
from swarmbus.agent.drivers.process.unpack_checks import Limits
from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.kit.model.workloads.runtime_images import Runtime, RuntimeImage
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.dynamic_users import is_dynamic_user
from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.operations.images.runtime_upload import open_runtime_archive
from tests.support.components.image_nodes import ImageNode, served
from tests.support.inputs.runtime_packages import PLACEHOLDER, PackageDirectory, build_image
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.waiting import wait_until

NO_SANDBOX = run_async(sandbox.unavailable_reason())
INSTALL = """
import sys, pathlib
from swarmbus.agent.drivers.process.runtime_cache import RuntimeCache
RuntimeCache(pathlib.Path(sys.argv[1]), tuple, sys.argv[2]).install(sys.argv[3], lambda _: None)
"""


class Node(ImageNode):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory / "images", 9, SystemClock())
        self.packages = PackageDirectory(directory / "packages")
        self.directory = directory / "runtimes"
        self.used: list[str] = []
        self.progress: list[str] = []

    def upload(self, image: RuntimeImage) -> str:
        with open_runtime_archive(image, self.packages.paths, held=()) as archive:
            digest = load_archive(self.store, archive)
        assert digest == image.compute_digest()
        return f"127.0.0.1:{self.for_engine.server_port}/swarmbus-runtimes/tools:1@{digest}"

    def open_cache(self, no_sandbox: str = NO_SANDBOX, limits: Limits = RUNTIME_LIMITS) -> RuntimeCache:
        return RuntimeCache(self.directory, lambda: self.used, no_sandbox, limits=limits)

    def install(self, image: RuntimeImage, cache: RuntimeCache | None = None) -> dict[str, Path]:
        cache = cache or self.open_cache()
        names = cache.install(self.upload(image), self.progress.append)
        return {name: cache.get_path(each) for name, each in names.items()}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path)
    with served(made.for_engine, made.for_nodes):
        yield made


@pytest.mark.parametrize("no_sandbox", [NO_SANDBOX, "a test disables it"], ids=["default", "no-sandbox"])
def test_runtime_is_installed_for_its_final_path_without_link_scripts(node: Node, no_sandbox: str) -> None:
    files = {"bin/where": PLACEHOLDER, "etc/tool": "a=1\n", "bin/.tool-post-link.sh": 'touch "$PREFIX/linked"'}
    package = node.packages.add_package("tool", files, {"bin/alias": "where"}, mode=0o6777)
    runtime = Runtime(packages=(package,), appended={"etc/tool": "b=2\n"})
    prefix = node.install(build_image(tools=runtime), node.open_cache(no_sandbox))["tools"]
    assert (prefix / "bin/alias").read_text() == str(prefix)
    assert (prefix / "etc/tool").read_text() == "a=1\nb=2\n"
    assert not (prefix / "linked").exists()
    statuses = [each.stat() for each in (prefix, *prefix.rglob("*"))]
    assert {each.st_uid for each in statuses} == {os.geteuid()}
    assert {stat.S_IMODE(each.st_mode) for each in statuses} == {0o755}
    assert not list(node.directory.glob(".*"))


def test_runtime_omits_development_files_but_keeps_licenses_and_data(node: Node) -> None:
    unused = {"include/a.h", "lib/liba.a", "share/man/man1/a.1", "lib/python3.13/test/a.py", "share/terminfo/a/adm3"}
    needed = {"share/doc/a/COPYING", "lib/tk8.6/license.terms", "share/zoneinfo/UTC", "share/terminfo/x/xterm"}
    needed |= {"lib/tcn.so", "lib/test_decoding.so", "lib/libsqlite3.so.0", "bin/ssh", "lib/python3.13/unittest/a.py"}
    tool = node.packages.add_package("tool", dict.fromkeys(unused | needed, ""))
    library = node.packages.add_package("libpython", {"lib/libpython3.so": ""})
    prefix = node.install(build_image(tools=Runtime(packages=(tool, library))))["tools"]
    assert {str(each.relative_to(prefix)) for each in prefix.rglob("*") if each.is_file()} == needed


def test_runtime_has_libpython_when_program_links_it(node: Node) -> None:
    program = Path("/bin/true").read_bytes().replace(b"libc.so.6", b"libpython").decode(errors="surrogateescape")
    tool = node.packages.add_package("tool", {"bin/tool": program})
    library = node.packages.add_package("libpython", {"lib/libpython3.so": ""})
    assert (node.install(build_image(tools=Runtime(packages=(tool, library))))["tools"] / "lib/libpython3.so").exists()


def test_runtime_gets_shared_path_from_last_package_by_name(node: Node) -> None:
    packages = tuple(node.packages.add_package(name, {"shared": name}) for name in ("b", "c", "a" + "larger" * 9))
    assert (node.install(build_image(tools=Runtime(packages=packages)))["tools"] / "shared").read_text() == "c"


def test_runtime_is_installed_once_for_concurrent_tasks_and_other_images(node: Node) -> None:
    first, second = (node.packages.add_package(name, {"name": name}) for name in ("first", "second"))
    cache, image = node.open_cache(), node.upload(build_image(tools=first))
    with ThreadPoolExecutor(3) as threads:
        results = list(threads.map(lambda _: cache.install(image, node.progress.append)["tools"], range(3)))
    both = node.install(build_image(old=first, new=second), cache)
    assert set(results) == {both["old"].name}
    assert (both["new"] / "name").read_text() == "second"
    assert node.progress.count("installing swarmbus-runtimes/tools:1") == 2


def test_installed_runtime_is_found_without_image_store_until_it_is_removed(node: Node) -> None:
    packages = {name: node.packages.add_package(name, {"name": name}) for name in ("used", "unused")}
    image = node.upload(build_image(**packages))
    assert node.open_cache().find_installed(image) is None
    names = node.open_cache().install(image, node.progress.append)
    for blob in node.store.directory.iterdir():
        blob.unlink()
    (node.directory / ".half-interrupted/prefix").mkdir(parents=True)
    restarted = node.open_cache()
    restarted.clean_up()
    assert restarted.find_installed(image) == names
    assert not list(node.directory.glob(".*"))

    node.used.append(names["used"])
    restarted.free(Retention(is_known=True))
    assert [each.name for each in node.directory.iterdir() if each.is_dir()] == [names["used"]]
    assert restarted.find_installed(image) is None


def test_wheel_is_installed_into_runtime_python(node: Node) -> None:
    wheel = io.BytesIO()
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("greeter/__init__.py", "")
    pure = node.packages.add_file("greeter-1.0-py3-none-any.whl", wheel.getvalue())
    python = node.packages.add_package("base", {"lib/python3.13/os.py": "", "bin/python3.13": "#!/bin/sh\n"})
    prefix = node.install(build_image(tools=Runtime(packages=(python, pure))))["tools"]
    assert (prefix / "lib/python3.13/site-packages/greeter/__init__.py").exists()
    with pytest.raises(Rejected, match="needs exactly one Python"):
        node.install(build_image(tools=Runtime(packages=(node.packages.add_package("other", {"a": "a"}), pure))))


def test_invalid_runtime_is_rejected_and_leaves_no_files(node: Node) -> None:
    good = node.packages.add_package("good", {"a": "a", "b": "b"})
    runtime = Runtime(packages=(good,))
    cases = [
        (build_image(tools=node.packages.add_file("broken-1.0-0.conda", b"not a package")), "cannot install"),
        (build_image(tools=node.packages.add_package("link", {}, {"up": "../.."})), "points outside|cannot install"),
        (build_image(tools=node.packages.add_package("up", {"../a": "a"})), "outside the package"),
        (build_image(tools=node.packages.add_file("bare-1.0-0.tar.bz2", bz2.compress(bytes(1024)))), "lacks info/"),
        (build_image(tools=replace(good, file_name="../good-1.0-0.tar.bz2")), "not a valid runtime image"),
        (build_image(tools=replace(runtime, appended={"../packages/appended.json": "x"})), "no such file"),
        (build_image(tools=replace(runtime, appended={"absent": "x"})), "no such file"),
        (build_image(tools=replace(runtime, glibc=(9, 0))), "needs glibc 9.0 or newer"),
        (build_image(tools=Runtime(packages=(good, good))), "the same file name"),
        (build_image(**{"A=b": good}), "not a valid runtime image"),
        (RuntimeImage(runtimes={"s390x": {"tools": runtime}}), f"for s390x, and this node has {platform.machine()}"),
    ]
    for image, message in cases:
        with pytest.raises(Rejected, match=message):
            node.install(image)
    with pytest.raises(Rejected, match="more than 2 files"):
        node.install(build_image(tools=good), node.open_cache(limits=Limits(1 << 20, 2)))
    assert not list(node.directory.iterdir())


def build_python_image(node: Node, script: str) -> RuntimeImage:
    """Return an image whose Python, which the installer runs to compile modules, is a shell script."""
    files = {"lib/python3.13/os.py": "", "bin/python3.13": f"#!/bin/sh\n{script}\n"}
    return build_image(tools=node.packages.add_package("base", files))


@pytest.mark.skipif(bool(find_missing_requirement(NO_SANDBOX)), reason="needs root and bubblewrap")
def test_runtime_is_installed_by_unprivileged_user_without_network_or_node_files(node: Node) -> None:
    report = f'id -u; readlink /proc/self/ns/net; test -e "{node.store.directory}" || echo hidden'
    prefix = node.install(build_python_image(node, f'({report}) >"$HOME/prefix/report"'))["tools"]
    uid, network, visibility = (prefix / "report").read_text().split()
    assert is_dynamic_user(int(uid))
    assert network != os.readlink("/proc/self/ns/net")
    assert visibility == "hidden"
    with pytest.raises(Rejected, match="'pipe' is not a file, directory, or link"):
        node.install(build_python_image(node, 'mkfifo "$HOME/prefix/pipe"'))


@pytest.mark.parametrize("no_sandbox", [NO_SANDBOX, "a test disables it"], ids=["default", "no-sandbox"])
def test_killed_agent_leaves_no_installer_and_no_runtime(node: Node, no_sandbox: str) -> None:
    image = node.upload(build_python_image(node, 'touch "$HOME/started"; exec sleep 1000'))
    with subprocess.Popen((sys.executable, "-c", INSTALL, node.directory, no_sandbox, image), cwd=ROOT) as agent:
        try:
            wait_until(lambda: list(node.directory.glob("*/started")), "the installer runs", 60.0)
            installers = set(find_descendant_pids(agent.pid))
        finally:
            agent.kill()
    assert installers
    wait_until(lambda: not any(map(is_running, installers)), "the installer stops")
    node.open_cache().clean_up()
    assert not list(node.directory.iterdir())


def is_running(pid: int) -> bool:
    return bool(read_text_or_empty(Path(f"/proc/{pid}/cmdline")))
