"""Tests that real nodes install the locked PostgreSQL from the image store, and run it in every kind of isolation."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.client.build import service_spec
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import resolve_runtime_image
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.specs import Mount, NetworkAttachmentConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.syntax.image_names import without_store_port
from swarmbus.kit.model.workloads.isolation import ADVISORY_READ_ONLY_LABEL
from swarmbus.operations.packages.downloads import CACHE_VARIABLE, MIRROR_VARIABLE
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.running import run_async
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.system, pytest.mark.timeout(400)]

POSTGRES = {"database": (Engine.POSTGRES, 18)}
UNNAMED_UID = 54321
UPLOAD = """
import asyncio, sys
from swarmbus import Client
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.workflows.runtimes import ensure_runtime_image
from swarmbus.operations.context import CallbackReporter, Context

async def main():
    async with Client(sys.argv[1]) as client:
        context = Context(client, CallbackReporter(lambda event: print(event.message)))
        print(await ensure_runtime_image(context, {"database": (Engine.POSTGRES, 18)}, sys.argv[2]))
asyncio.run(main())
"""
INITIALIZE = """
set -e; bin=$SWARMBUS_RUNTIME_DATABASE/bin
"$bin/initdb" --no-sync "$DATA/pg" >/dev/null
echo "create role app; create database app owner app" | tr ';' '\\n' | "$bin/postgres" --single -D "$DATA/pg" postgres
printf '%s\\n' "set role app" "create extension vector" "select '[1,2]'::vector" |
    "$bin/postgres" --single -D "$DATA/pg" app | grep -q '"\\[1,2\\]"'
"$bin/python" -m barman.cli --version
"$bin/restic" version
if touch "$bin/written"; then exit 1; fi
"""
READ = """
set -e
cp -a "$SOURCE/pg" "$DATA/pg"
"$SWARMBUS_RUNTIME_DATABASE/bin/pg_controldata" "$DATA/pg" >/dev/null
"""


class Cluster(NamedTuple):
    hosts: BridgedHosts
    swarm: Swarm
    manager: SwarmNode
    directory: Path

    def upload(self, socket: str, stack: str = "", env: Mapping[str, str] = {}) -> list[str]:
        """Ensure the image from the manager's host, and return the progress messages followed by the reference."""
        done = subprocess.run(
            (*self.hosts.wrapper(0), sys.executable, "-c", UPLOAD, socket, stack),
            env={**clean_environment(), **env},
            capture_output=True,
            text=True,
            timeout=scaled(120),
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    def create_node(self, number: int, role: str, wrapper: tuple[str, ...]) -> SwarmNode:
        joining = ("--join-addr", self.manager.remote_api, "--join-token", self.swarm.token(role, self.manager))
        node = self.swarm.node(f"n{number + 1}", *joining)
        node.remote_api, node.wrapper = f"{self.hosts.address(number)}:4242", (*self.hosts.wrapper(number), *wrapper)
        return node

    def wait_for_image_store(self, node: str) -> None:
        with self.manager.client() as client:

            def is_running() -> bool:
                nodes = {each.id for each in client.nodes.list() if each.name == node}
                tasks = client.tasks.list(Filters(service_ids=(client.services.get("images").id,)))
                return any(each.node_id in nodes and each.status.state is TaskState.RUNNING for each in tasks)

            wait_until(is_running, f"the image store runs on {node}", 60.0)

    def run_script(self, name: str, script: str, node: str, *, source: str = "", stack: str = "") -> None:
        """Run a script to its end in a service with its own volume. With a stack, the service is confined."""
        mounts = [Mount(type=MountType.VOLUME, source=f"{name}-data", target="/data")]
        env = {"DATA": f'{{{{.Task.Volume "{name.removeprefix(f"{stack}_")}-data"}}}}'}
        if source:
            mounts.append(Mount(type=MountType.VOLUME, source=f"{source}-data", target="/source", read_only=True))
            env["SOURCE"] = f'{{{{.Task.Volume "{source.removeprefix(f"{stack}_")}-data"}}}}'
        spec = service_spec(
            name,
            command=("sh", "-c", f'({script})\necho "exit code $?"; exec sleep 1000'),
            env=env,
            labels={STACK_LABEL: stack} if stack else {},
            constraints=(f"node.hostname=={node}",),
        )
        container = replace(
            spec.task.container,
            image=without_store_port(resolve_runtime_image(POSTGRES, stack)),
            mounts=tuple(mounts),
            isolation="confined" if stack else "process",
            labels={ADVISORY_READ_ONLY_LABEL: "true"},
        )
        with self.manager.client() as client:
            networks = (NetworkAttachmentConfig(target=client.networks.get("private").id),) if stack else ()
            client.services.create(replace(spec, task=replace(spec.task, container=container, networks=networks)))
            client.services.wait(name, timeout_s=scaled(90), stable_s=0.0)
        wait_until(lambda: "exit code" in self.manager.swarmctl("service", "logs", name), "the script exits", 60.0)
        assert "exit code 0" in (log := self.manager.swarmctl("service", "logs", name)), log


@pytest.fixture(scope="module", autouse=True)
def _packages() -> None:
    download_runtime(*POSTGRES["database"])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if reason := unavailable_reason() or missing() or run_async(sandbox.unavailable_reason()):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("runtimes")
    with BridgedHosts(3) as hosts, Swarm(directory) as swarm:
        first = swarm.node("n1")
        first.remote_api, first.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        first.start()
        first.state_dir.parent.chmod(0o711)  # Without a sandbox, tasks reach their volumes through this directory.
        found = Cluster(hosts, swarm, first, directory)
        try:
            assert found.upload(first.control_socket)[-1] == without_store_port(resolve_runtime_image(POSTGRES))
            yield found
        finally:
            with first.client() as admin:
                spaces = [Path(f"/run/netns/swarmbus-task-{task.id}") for task in admin.tasks.list()]
                for service in admin.services.list():
                    admin.services.remove(service.id)
            wait_until(lambda: not any(map(Path.exists, spaces)), "the tasks' network namespaces are removed")


def list_runtimes(node: SwarmNode) -> list[str]:
    return sorted(each.name for each in (node.state_dir / "worker/runtimes").iterdir() if each.is_dir())


def test_tasks_with_dedicated_users_share_runtime_and_read_private_volume(cluster: Cluster) -> None:
    cluster.run_script("first", INITIALIZE, "n1")
    cluster.run_script("copy", f'{READ}\nif touch "$SOURCE/written"; then exit 1; fi', "n1", source="first")
    assert len([each for each in list_runtimes(cluster.manager) if not each.startswith("stack-")]) == 1


def test_operator_runtime_is_installed_for_its_stack_and_runs_confined(cluster: Cluster) -> None:
    credential = str(cluster.directory / "shop.credential")
    cluster.manager.swarmctl("user", "create", "shop", "--role", "operator", "--stack", "shop", "--output", credential)
    cluster.manager.swarmctl("network", "create", "--driver", "overlay", "private")
    assert cluster.upload(credential, "shop")[-1] == without_store_port(resolve_runtime_image(POSTGRES, "shop"))
    cluster.run_script("shop_first", INITIALIZE, "n1", stack="shop")
    script = f'{READ}\nif touch "$SOURCE/written"; then exit 1; fi'
    cluster.run_script("shop_copy", script, "n1", source="shop_first", stack="shop")
    assert len([each for each in list_runtimes(cluster.manager) if each.startswith("stack-")]) == 1


def test_later_node_without_sandbox_gets_runtime_from_cluster(cluster: Cluster, tmp_path: Path) -> None:
    hide = f'mount --bind {os.devnull} "$(command -v bwrap)" && exec "$@"'
    second = cluster.create_node(1, "manager", ("unshare", "--mount", "sh", "-c", hide, "sh"))
    second.environment |= {"SWARMBUS_ALLOW_UNSANDBOXED": "true"}
    second.start().wait_log("native processes have no sandbox")
    cluster.wait_for_image_store("n2")
    offline = {CACHE_VARIABLE: str(tmp_path / "cache"), MIRROR_VARIABLE: (tmp_path / "absent").as_uri()}
    assert cluster.upload(second.control_socket, env=offline) == [without_store_port(resolve_runtime_image(POSTGRES))]
    cluster.run_script("second", INITIALIZE, "n2")
    cluster.run_script("second-copy", READ, "n2", source="second")


def test_rootless_node_installs_runtime_when_its_user_has_no_name(cluster: Cluster) -> None:
    as_user = ("setpriv", f"--reuid={UNNAMED_UID}", f"--regid={UNNAMED_UID}", "--clear-groups")
    if subprocess.run((*as_user, sys.executable, "-P", "-c", "import swarmbus"), check=False).returncode:
        pytest.skip("other users cannot run this Python or read the sources")
    third = cluster.create_node(2, "worker", as_user)
    home = third.state_dir.with_name("home")
    for directory in (home, third.state_dir):
        directory.mkdir()
        os.chown(directory, UNNAMED_UID, UNNAMED_UID)
    third.environment |= {"XDG_RUNTIME_DIR": str(home), "HOME": str(home)}
    third.start()
    cluster.wait_for_image_store("n3")
    cluster.run_script("third", INITIALIZE, "n3")
    cluster.run_script("third-copy", READ, "n3", source="third")
