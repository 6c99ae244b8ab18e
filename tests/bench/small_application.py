"""Measures the deployment time, memory, and disk space of examples/todo on one root node, compared with a release.

    python -m tests.bench.small_application [--current-only] [--baseline COMMIT] [--settle SECONDS]

Each version gets its own installation with bytecode, a new node without internet access, and the same Python for itself
and for the application. All downloads are cached (`make test-deps`), and the build cache is empty.

The first deployment runs with `--stable 0s`, which omits the crash watch, and is timed until the command exits. Two more
change one line, use the default flags, and are timed until the leader stores that the new task runs. Memory and disk
space are measured when the database has a base backup and the node has then been idle for `--settle` seconds.
"""

from __future__ import annotations

import argparse
import compileall
import os
import re
import shutil
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from pathlib import Path

from swarmbus.kit.model.states import TaskState
from swarmbus.operations.packages.uv import find_uv
from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.database_cluster import DatabaseCluster, missing
from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release
from tests.support.nodes.swarm import Swarm, clean_environment, processes_of
from tests.support.oracles.resource_usage import measure_directories, measure_processes
from tests.support.paths import ROOT
from tests.support.third_party.language_runtimes import MISSING, build_offline_environment
from tests.support.third_party.python_trees import INTERPRETER, NATIVE_ARCH, full_version
from tests.support.waiting import wait_until

SETTLE_S = 30.0
LISTED_BYTES_MIN = 5e6
_IS_DATABASE_HELPER = re.compile(r"\S*python\S* .*(?:databases[./]programs|barman)").match
_DIRECTORIES = re.compile(r"(?<!\S)/\S*/")


class Application:
    """A copy of the example, and the swarmctl of the node's version."""

    def __init__(self, cluster: DatabaseCluster) -> None:
        self._cluster, self._node = cluster, cluster.manager
        self._directory = Path(shutil.copytree(ROOT / "examples/todo", cluster.directory / "todo"))
        self._environment = {**clean_environment(), **build_offline_environment(cluster.directory)}
        self._environment |= {"PYTHONPATH": str(self._node.source), "HOME": str(cluster.directory)}
        assert INTERPRETER is not None
        name = f"cpython-{full_version()}-linux-{NATIVE_ARCH}-gnu"
        shutil.copytree(INTERPRETER, Path(self._environment["UV_PYTHON_INSTALL_DIR"], name), symlinks=True)

    def deploy(self, version: int, *flags: str) -> tuple[float, float]:
        """Print a deployment's timeline. Return the seconds until the new task ran, and until the command exited."""
        source = (ROOT / "examples/todo/app.py").read_text()
        (self._directory / "app.py").write_text(source.replace("200 OK", f"200 Version {version}"))
        print(f"\nDeployment {version}: swarmctl deploy", *flags)
        swarmctl = Path(self._node.python).with_name("swarmctl")
        before, started_at = os.times(), time.time()
        with subprocess.Popen(
            (*self._node.wrapper, swarmctl, "-s", self._node.control_socket, "deploy", *flags),
            cwd=self._directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            events = [(time.time(), line.rstrip()) for line in process.stdout or ()]
        exited_at, cpu_s = time.time(), sum(os.times()[2:4]) - sum(before[2:4])
        assert process.returncode == 0, "\n".join(line for _, line in events)
        with self._node.client() as client:
            tasks = [each for each in client.tasks.list() if each.meta.created_at > started_at]
            names = {each.id: each.name for each in client.services.list()}
        events += [(each.meta.created_at, f"[a task of {names.get(each.service_id)} is created]") for each in tasks]
        running = {names[x.service_id]: x.status.applied_at for x in tasks if x.status.state is TaskState.RUNNING}
        events += [(at, f"[a task of {name} runs]") for name, at in running.items()]
        for at, line in sorted([*events, (exited_at, f"[the command exits, after {cpu_s:.2f} s of CPU time]")]):
            print(f"{at - started_at:7.2f} s  {line}", flush=True)
        request = ("curl", "-si", "--noproxy", "*", f"http://{self._cluster.hosts.address(0)}:8080/")
        wait_until(lambda: f"200 Version {version}" in self._cluster.run(request, code=None).stdout, "the page is new")
        return running["todo_web"] - started_at, exited_at - started_at


def report_memory(cluster: DatabaseCluster) -> tuple[float, float]:
    """Print each process. Return the proportional set size in MiB of all of them, and of the database's helpers."""
    pids = processes_of(cluster.manager.state_dir)
    for namespace in (cluster.hosts.namespace(0), f"swarmbus-{cluster.manager.status().node_id}"):
        pids += map(int, cluster.run(("ip", "netns", "pids", namespace), code=None).stdout.split())
    processes = measure_processes(pids)
    helpers = [each for each in processes if _IS_DATABASE_HELPER(each.command)]
    print("\nPSS, MiB  anonymous  CPU, s  (* is a Python helper of the database)")
    for each in processes:
        name = f"{'*' if each in helpers else ' '} {_DIRECTORIES.sub('', each.command)[:140]}"
        print(f"{each.proportional_mib:8.1f} {each.anonymous_mib:10.1f} {each.cpu_s:7.1f} {name}")
    total = sum(each.proportional_mib for each in processes)
    print(
        f"{total:8.1f} {sum(x.anonymous_mib for x in processes):10.1f} {sum(x.cpu_s for x in processes):7.1f}   total"
    )
    return total, sum(each.proportional_mib for each in helpers)


def report_disk(state_dir: Path) -> float:
    """Print the large directories, and return the total in MB."""
    sizes = measure_directories(state_dir)
    print("\n      MB  directory (a hard link counts at its first path)")
    for path, size in sorted(sizes.items()):
        if size >= LISTED_BYTES_MIN:
            print(f"{size / 1e6:8.1f}  {'  ' * len(path.parts)}{path.name or '.'}", flush=True)
    return sizes[Path()] / 1e6


def install_version(source: Path, prefix: Path) -> Path:
    """Create a virtual environment with a version and this environment's packages, and return their directory.

    PYTHONPATH isn't enough, because the image server and a database's helpers run the installed swarmctl.
    """
    venv.create(prefix, symlinks=True)
    prefix.chmod(0o755)  # The helpers run as another user.
    own = Path(sysconfig.get_path("purelib"))
    packages, ignore = prefix / own.relative_to(sys.prefix), shutil.ignore_patterns("*.pth", "swarmbus")
    shutil.copytree(own, packages, ignore=ignore, copy_function=os.link, dirs_exist_ok=True)
    compileall.compile_dir(shutil.copytree(source / "swarmbus", packages / "swarmbus"), quiet=1)
    script = Path(shutil.copy(Path(sys.prefix, "bin/swarmctl"), prefix / "bin"))
    script.write_text(f"#!{prefix}/bin/python\n" + script.read_text().partition("\n")[2])
    (prefix / "bin/uv").symlink_to(find_uv())
    return packages


def measure(title: str, source: Path, settle_s: float) -> dict[str, float]:
    print(f"\n== {title} (Python {sys.version.split()[0]}, load {os.getloadavg()[0]:.2f})", flush=True)
    with (
        tempfile.TemporaryDirectory(dir=sys.prefix) as prefix,  # Hard links need the same file system.
        tempfile.TemporaryDirectory() as name,
        BridgedHosts(1) as hosts,
        Swarm(Path(name)) as swarm,
    ):
        cluster = DatabaseCluster(Path(name), hosts, swarm, is_rootless=False)
        node = cluster.prepare_node()
        node.source, node.python = install_version(source, Path(prefix)), f"{prefix}/bin/python"
        application = Application(cluster)
        node.start("--log-level", "info")
        try:
            os.sync()  # Otherwise, the node's first fsync could wait for the files that were just copied.
            _, first_s = application.deploy(1, "--stable", "0s")
            cluster.wait_until_restorable("todo_db")
            changes_s = [application.deploy(version)[0] for version in (2, 3)]
            time.sleep(settle_s)  # sleep: both versions get the same time to become idle
            memory, helpers = report_memory(cluster)
            return {
                "one changed line, until the new task runs (s)": statistics.mean(changes_s),
                "first deployment, without the crash watch (s)": first_s,
                f"memory after {settle_s:g} idle seconds (MiB)": memory,
                "of which Python helpers of the database (MiB)": helpers,
                "state directory after three deployments (MB)": report_disk(node.state_dir),
            }
        finally:
            cluster.stop_tasks()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--current-only", action="store_true", help="measure only the working tree")
    parser.add_argument("--baseline", default=PREVIOUS_COMMIT, metavar="COMMIT")
    parser.add_argument("--settle", type=float, default=SETTLE_S, metavar="SECONDS")
    flags = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory() as name:
        previous = Path(name)
        if (
            reason := missing()
            or MISSING
            or (not flags.current_only and export_previous_release(previous, flags.baseline))
        ):
            print(f"SKIPPED: {reason}")
            return
        current = measure("current", ROOT, flags.settle)
        baseline = {} if flags.current_only else measure(flags.baseline, previous, flags.settle)
    print(f"\n{'':48}{'current':>10}" + (f"{flags.baseline:>10}{'ratio':>8}" if baseline else ""))
    for row, value in current.items():
        print(f"{row:48}{value:10.2f}" + (f"{baseline[row]:10.2f}{value / baseline[row]:8.2f}" if baseline else ""))


if __name__ == "__main__":
    main()
