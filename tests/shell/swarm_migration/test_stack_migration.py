"""Tests ``swarmctl import docker --stack`` with a fake Docker Swarm manager and the dispatcher's real decisions."""

from __future__ import annotations

import asyncio
import io
import itertools
import json
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser, UsageError
from swarmbus.client.client import Client
from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.features.swarm_migration.cli.import_docker import COMMANDS
from swarmbus.features.swarm_migration.core.standby import RECORD_LABEL
from swarmbus.features.swarm_migration.workflows.cutover import Cutover
from swarmbus.features.swarm_migration.workflows.source import DockerSwarm
from swarmbus.kit.errors import Conflict, SwarmError
from swarmbus.kit.messages import control
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Mount, Placement
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.constraints import STANDBY, has_returned
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.state.transaction import build_update_op
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.scripted_engine import ScriptedEngine, scripted_engine
from tests.support.simulated.convergence import MemorySwarm
from tests.support.simulated.simulated_control import SOCKET, methods_of
from tests.support.virtual_time import run_in_virtual_time
from tests.unit.dispatcher.test_local_volumes import add_copies, pin

Json = dict[str, Any]
DATA = VolumeKey(engine="docker", name="data")
VOLUME = {"Type": "volume", "Source": "data", "Target": "/data"}
BIND = {"Type": "bind", "Source": "/srv/files", "Target": "/files"}
PORT = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}
APPLY = ("--apply", "--stable=0s", "--check-path=none")
ROLLBACK = ("--rollback", "--apply", "--stable=0s")


class Manager(ScriptedEngine):
    """A Docker Swarm manager whose tasks keep running for one more listing after they are stopped."""

    def reset(self, on_change: Callable[[], None]) -> None:
        self.on_change = on_change
        self.nodes = [
            {"ID": f"id-{name}", "Spec": {}, "Description": {"Hostname": name}, "Status": {"State": "ready"}}
            for name in ("n1", "n2")
        ]
        self.services: dict[str, Json] = {}
        self.tasks: list[Json] = []
        self.containers: list[Json] = []
        self.lists: dict[str, object] = {}
        self.is_reachable = True
        self.is_pruned = False
        self.image_volumes: Json = {}
        self.crashes: dict[str, int] = {}
        """For each service, the number of task listings after which its tasks still get replaced."""
        self._ids = (f"task{number}" for number in itertools.count())

    def add(self, name: str, *mounts: Json, hosts: tuple[str, ...] = ("n2",), **fields: Any) -> Json:
        spec = {
            "Name": name,
            "Labels": {"com.docker.stack.namespace": name.partition("_")[0]},
            "TaskTemplate": {"ContainerSpec": {"Image": "app:1", "Mounts": deepcopy([*mounts])}, "Placement": {}},
            "Mode": {"Replicated": {"Replicas": len(hosts)}},
            "EndpointSpec": {"Ports": []},
            **fields,
        }
        self.services[name] = {"ID": name, "Version": {"Index": 1}, "Spec": spec}
        self._start(spec, hosts)
        return spec

    def list_hosts(self, name: str) -> list[str]:
        return [each["NodeID"].removeprefix("id-") for each in self.tasks if each["ServiceID"] == name]

    def _start(self, spec: Json, hosts: tuple[str, ...]) -> None:
        for slot, host in enumerate(hosts, 1):
            status = {"State": "running", "ContainerStatus": {"ContainerID": "c"}}
            task = {"ServiceID": spec["Name"], "NodeID": f"id-{host}", "CreatedAt": "", "Spec": spec["TaskTemplate"]}
            slot_field = {} if "Global" in spec["Mode"] else {"Slot": slot}
            self.tasks.append(
                {**task, **slot_field, "ID": next(self._ids), "DesiredState": "running", "Status": status}
            )

    def respond(self, method: str, path: str, body: bytes) -> tuple[int, object]:
        match path.partition("?")[0].strip("/").split("/"):
            case _ if not self.is_reachable:
                return 500, {"message": "the command has crashed"}
            case ["nodes"]:
                return 200, self.nodes
            case [kind] if kind in self.lists:
                return 200, self.lists[kind]
            case ["containers", "json"]:
                return 200, self.containers
            case [kind, name, *_] if (kind, name) == ("distribution", "hub.example") or (
                name == "app:1" and kind == "images" and self.is_pruned
            ):
                return 404, {"message": "no such image, or access denied"}
            case ["images", *_]:
                return 200, {"Config": {"Volumes": self.image_volumes}}
            case ["services"]:
                return 200, list(self.services.values())
            case ["services", name]:
                return 200, self.services[name]
            case ["services", name, "update"]:
                self._update(self.services[name], json.loads(body))
                return 200, {}
            case ["tasks"]:
                listed, self.tasks = self.tasks, [each for each in self.tasks if each["DesiredState"] == "running"]
                return 200, [*listed, *self._crash_tasks()]
            case _:
                return 200, []

    def _crash_tasks(self) -> Iterator[Json]:
        for task in (each for each in self.tasks if self.crashes.get(each["ServiceID"])):
            self.crashes[task["ServiceID"]] -= 1
            yield {**task, "DesiredState": "shutdown", "Status": {"State": "failed", "Err": "non-zero exit (3)"}}
            task["ID"] = next(self._ids)

    def _update(self, service: Json, spec: Json) -> None:
        service["Spec"], constraints = spec, spec["TaskTemplate"]["Placement"]["Constraints"]
        for task in (each for each in self.tasks if each["ServiceID"] == service["ID"]):
            task["DesiredState"] = "remove"
        if STANDBY not in constraints:
            only = [each.removeprefix("node.hostname==") for each in constraints if "==" in each]
            replicas = spec["Mode"].get("Replicated", {}).get("Replicas", 2)
            self._start(spec, tuple(itertools.islice(itertools.cycle(only or ("n1", "n2")), replicas)))
        self.on_change()


class DockerNodes(MemorySwarm):
    """A cluster of two nodes, on which the image ``broken`` fails to start."""

    def __init__(self) -> None:
        self.failures_left = -1
        self.exit_state = TaskState.FAILED
        super().__init__(2)
        for node in list(self.state.nodes.values()):
            self.change_node(node.id, description=replace(node.description, drivers=("docker", "fake")))

    def _next_task_state(self, task: Task) -> TaskState | None:
        state = super()._next_task_state(task)
        is_broken = state is TaskState.RUNNING and self.images([task]) == ["broken"] and self.failures_left
        if not is_broken or is_one_off(self.state.services[task.service_id].spec):
            return state
        self.failures_left -= 1
        return self.exit_state


class Clusters:
    """Two clusters on the hosts n1 and n2. Every change is checked for a second writer of shop_db's volume."""

    def __init__(self, docker: Manager) -> None:
        self.docker, self.swarm = docker, DockerNodes()
        self.changes_left = -1
        self.hook: Callable[[], None] = lambda: None
        self.output = ""
        self.run_loop = run_in_virtual_time
        self._had_two_writers = False
        self._specs: list[object] = []
        self._command: asyncio.Task[Any] | None = None
        docker.reset(self._on_change)
        self.original = {
            "shop_agent": docker.add("shop_agent", hosts=("n1", "n2"), Mode={"Global": {}}),
            "shop_db": docker.add("shop_db", VOLUME),
            "shop_web": docker.add("shop_web", hosts=("n1", "n2"), EndpointSpec={"Ports": [PORT]}),
        }
        add_copies(self.swarm, "n2", key=DATA)
        self.swarm.on_events.append(lambda _: self._on_change(is_counted=False))

    def _on_change(self, *, is_counted: bool = True) -> None:
        self._had_two_writers |= len(self.list_hosts("shop_db") + self.docker.list_hosts("shop_db")) > 1
        specs = self.list_specs()
        if is_counted or specs != self._specs:
            self._specs, self.changes_left = specs, self.changes_left - 1
            self.hook()
        if self.changes_left == 0 and self._command is not None:
            self.docker.is_reachable = False
            self._command.get_loop().call_soon_threadsafe(self._command.cancel)

    def list_specs(self) -> list[object]:
        return [each.spec for each in self.swarm.state.services.values() if not is_one_off(each.spec)]

    async def _get_caller(self, *_: object) -> control.CallerInfo:
        return control.CallerInfo()

    async def _get_version(self, *_: object) -> control.VersionReply:
        return control.VersionReply(version="", protocol=1, node_id=NodeId("n1"), at=self.swarm.now)

    def list_hosts(self, name: str) -> list[str]:
        service = self.swarm.state.find_service_by_name(name)
        tasks = self.swarm.state.tasks_of_service(service.id).values() if service else ()
        return sorted(str(each.node_id) for each in tasks if each.status.state is TaskState.RUNNING)

    def run(self, *arguments: str) -> bool:
        """Run the command, and return whether it succeeded."""
        parser, pipe = CommandParser("import", ""), io.BytesIO()
        text, errors = io.TextIOWrapper(pipe), io.TextIOWrapper(pipe)
        COMMANDS[0].arguments(parser)
        flags = parser.read(["--stack=shop", f"--host=unix://{self.docker.socket_path}", *arguments])

        async def run() -> bool:
            bus = MemoryBus(MemoryNetwork())
            methods = methods_of(self.swarm, bus)
            methods.on_call(control.VERSION, self._get_version)
            methods.on_call(control.WHOAMI, self._get_caller)
            await bus.listen_local(SOCKET, methods)
            async with AsyncExitStack() as stack:
                stack.push_async_callback(bus.close)
                client = await stack.enter_async_context(Client(SOCKET, bus=bus))
                command = asyncio.ensure_future(COMMANDS[0].run(Context(client, CommandOutput(text, errors)), flags))
                self._command = command
                while not command.done():
                    await asyncio.wait({command}, timeout=0.05)
                    self.swarm.advance_time(5)  # An update is complete only after its monitor period.
                try:
                    return not await command
                except (SwarmError, UsageError, asyncio.CancelledError) as error:
                    text.write(str(error))
                    return False
                finally:
                    self._command = None

        is_ok = self.run_loop(run())
        text.flush()
        self.output, self.changes_left, self.docker.is_reachable = pipe.getvalue().decode(), -1, True
        assert not self._had_two_writers
        return is_ok

    def check_runs_in_swarmbus(self) -> None:
        assert not self.docker.tasks
        assert [self.list_hosts(name) for name in self.original] == [["n1", "n2"], ["n2"], ["n1", "n2"]]
        assert self.swarm.service("shop_web").spec.endpoint.ports[0].published_port == 8080
        assert not self.docker.services["shop_web"]["Spec"]["EndpointSpec"]["Ports"]

    def check_runs_in_docker(self) -> None:
        assert not any(map(self.list_hosts, self.original))
        assert not any(each.spec.endpoint.ports for each in self.swarm.state.services.values())
        assert [self.docker.list_hosts(name) for name in self.original] == [["n1", "n2"], ["n2"], ["n1", "n2"]]
        for name, original in self.original.items():
            spec = self.docker.services[name]["Spec"]
            assert (spec["Mode"], spec["EndpointSpec"]) == (original["Mode"], original["EndpointSpec"])
            assert RECORD_LABEL not in spec["Labels"]


@pytest.fixture
def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clusters]:
    send = DockerSwarm._send

    def read_directly(docker: DockerSwarm, path: str, body: Json | None = None, *more: Any, **named: Any) -> bytes:
        """Skip the socket for successful reads, each of which would start a thread. Failed ones change nothing."""
        if body is None and (response := engine.respond("GET", path, b""))[0] == 200:
            return json.dumps(response[1]).encode()
        return send(docker, path, body, *more, **named)

    monkeypatch.setattr(DockerSwarm, "_send", read_directly)
    with scripted_engine(tmp_path, kind=Manager) as engine:
        assert isinstance(engine, Manager)
        yield Clusters(engine)


def test_migration_previews_moves_returns_and_repeats(both: Clusters) -> None:
    job = deepcopy(both.docker.add("shop_seed", hosts=(), Mode={"ReplicatedJob": {}}))
    assert both.run()
    assert "> migrate service shop_db\n" in both.output
    assert "= skip job shop_seed" in both.output
    assert not both.swarm.state.services
    for _ in range(2):
        assert both.run(*APPLY), both.output
        assert "downtime: " in both.output
        assert both.run(*APPLY), both.output
        assert both.run("--rollback")
        both.check_runs_in_swarmbus()
        assert both.run(*ROLLBACK), both.output
        assert both.run(*ROLLBACK), both.output
        both.check_runs_in_docker()
    assert both.docker.services["shop_seed"]["Spec"] == job


@pytest.mark.parametrize("interrupted", [APPLY, ROLLBACK], ids=["migration", "rollback"])
@pytest.mark.parametrize("resumed", [APPLY, ROLLBACK], ids=["migrate", "roll back"])
@pytest.mark.parametrize("changes", range(1, 10))
def test_interrupted_migration_or_rollback_can_be_finished_in_either_direction(
    both: Clusters, interrupted: tuple[str, ...], resumed: tuple[str, ...], changes: int
) -> None:
    if interrupted is ROLLBACK:
        assert both.run(*APPLY), both.output
    both.changes_left = changes
    both.run(*interrupted)
    assert both.run(*resumed), both.output
    if resumed is APPLY:
        both.check_runs_in_swarmbus()
    else:
        both.check_runs_in_docker()


def test_failed_verification_restores_old_services(both: Clusters) -> None:
    both.docker.services["shop_web"]["Spec"]["TaskTemplate"] |= {
        "ContainerSpec": {"Image": "broken"},
        "RestartPolicy": {"Condition": "none"},
    }
    assert not both.run(*APPLY)
    assert both.output.endswith("stack shop runs in Docker Swarm\n")
    both.check_runs_in_docker()


def test_failed_migration_reports_error_and_service_that_stays(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    _copy_service(both, "shop_agent", "shop_added")
    both.run(*ROLLBACK)
    spec = both.docker.services["shop_agent"]["Spec"]
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = "broken"
    spec["UpdateConfig"] = {"FailureAction": "rollback"}
    assert not both.run(*APPLY)
    assert "shop_agent: failed" in both.output
    assert "not returned to Docker Swarm: shop_added" in both.output
    for text in "runs in Docker Swarm", "hint:   ", "0 of 0 tasks", "cannot roll back", "keep the version":
        assert text not in both.output


def test_migration_labels_nodes_and_prints_plan_before_it_stops_services(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    assert both.output.index("> migrate service") < both.output.index("stopping shop_agent")
    assert both.run(*ROLLBACK), both.output
    assert all("swarmbus.migrated.shop" in each.spec.annotations.labels for each in both.swarm.state.nodes.values())


def test_repeated_migration_measures_downtime_from_its_own_start(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    both.swarm.remove_service("shop_web")
    labels = both.docker.services["shop_web"]["Spec"]["Labels"]
    labels[RECORD_LABEL] = json.dumps({**json.loads(labels[RECORD_LABEL]), "stopped_at": 1.0})
    assert both.run(*APPLY), both.output
    assert float(both.output.partition("downtime: ")[2].split()[0]) < 3600


def test_port_conflict_is_found_before_any_service_stops(both: Clusters) -> None:
    both.docker.services["shop_agent"]["Spec"]["EndpointSpec"] = {"Ports": [PORT]}
    assert not both.run(*APPLY)
    assert "no service was stopped" in both.output
    assert all(each["DesiredState"] == "running" for each in both.docker.tasks)


def test_rollback_starts_nothing_when_concurrent_migration_has_written(both: Clusters) -> None:
    assert both.run(*APPLY)

    def overwrite_record() -> None:
        if not both.list_hosts("shop_db"):
            for labels in (each["Spec"]["Labels"] for each in both.docker.services.values()):
                labels[RECORD_LABEL] = json.dumps({**json.loads(labels[RECORD_LABEL]), "write_id": "other"})

    both.hook = overwrite_record
    assert not both.run(*ROLLBACK)
    assert "was changed by another client" in both.output
    assert not both.docker.tasks


def test_services_stay_on_hosts_of_their_data(both: Clusters) -> None:
    both.docker.add("shop_files", BIND)
    both.docker.add("shop_fixed")["TaskTemplate"]["Placement"] = {"Constraints": ["node.id == id-n2"]}
    assert both.run(*APPLY), both.output
    assert both.swarm.service("shop_files").spec.task.placement.constraints == ("node.hostname==n2",)
    assert both.swarm.service("shop_db").spec.task.placement.constraints == ()
    assert both.list_hosts("shop_fixed") == ["n2"]
    both.swarm.scale("shop_db", 0)
    add_copies(both.swarm, "n1", key=DATA)
    pin(both.swarm, "n1", "docker/data", force=True)
    assert both.run(*ROLLBACK), both.output
    assert (both.docker.list_hosts("shop_db"), both.docker.list_hosts("shop_files")) == (["n1"], ["n2"])


def _add_image_volume(both: Clusters, path: str = "/var/lib/db") -> None:
    mount = {"Name": "0a" * 32, "Destination": path}
    both.docker.containers.append({"Labels": {"com.docker.swarm.service.id": "shop_db"}, "Mounts": [mount]})


def test_anonymous_volumes_are_discarded_on_request(both: Clusters) -> None:
    _add_image_volume(both)
    assert both.run(*APPLY, "--discard-anonymous-volumes"), both.output
    assert "shop_db\n  warning: Docker Swarm deletes the anonymous volumes at /var/lib/db" in both.output
    both.check_runs_in_swarmbus()


def test_image_shows_anonymous_volumes_of_service_on_other_host(both: Clusters) -> None:
    both.docker.is_pruned = True
    assert not both.run()
    assert "run `docker pull app:1` here" in both.output
    both.docker.is_pruned, both.docker.image_volumes = False, {"/data/": {}}
    assert not both.run()
    assert "shop_web: Docker Swarm deletes the anonymous volumes at /data" in both.output
    assert "shop_db: Docker Swarm deletes" not in both.output
    assert both.run("--discard-anonymous-volumes"), both.output


def test_anonymous_volume_is_ignored_once_named_volume_replaces_it(both: Clusters) -> None:
    _add_image_volume(both, VOLUME["Target"])
    assert both.run(*APPLY), both.output
    both.check_runs_in_swarmbus()


def _finish_task(both: Clusters, state: str = "complete", restart: str = "on-failure") -> None:
    both.docker.add("shop_seed")
    both.docker.services["shop_seed"]["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": restart}
    both.docker.tasks[-1]["Status"]["State"] = state


def test_migration_after_return_accepts_missing_tasks_unless_service_runs_once(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    assert both.run(*ROLLBACK), both.output
    both.docker.tasks[-1]["Status"]["State"] = "failed"
    assert both.run(), both.output
    both.docker.services["shop_web"]["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "none"}
    assert not both.run()


@pytest.mark.parametrize("action", ["pause", "rollback"])
def test_migration_accepts_tasks_that_fail_until_database_is_ready(
    both: Clusters, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    monkeypatch.setattr("swarmbus.releases.core.rollout.limits.DEADLINE_S", 120.0)
    both.docker.add("shop_app", Mode={"Global": {}}, UpdateConfig={"FailureAction": action})
    both.docker.services["shop_app"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "broken"
    both.swarm.failures_left = 3
    assert both.run(*APPLY), both.output
    assert both.list_hosts("shop_app") == ["n1", "n2"]


@pytest.mark.parametrize("condition", ["none", "on-failure"])
def test_migration_fails_when_task_exits_with_code_0_and_is_not_replaced(both: Clusters, condition: str) -> None:
    template = both.docker.add("shop_app")["TaskTemplate"]
    template["ContainerSpec"]["Image"], template["RestartPolicy"] = "broken", {"Condition": condition}
    both.swarm.exit_state = TaskState.COMPLETE
    assert not both.run(*APPLY)
    assert "shop_app: failed" in both.output
    both.check_runs_in_docker()


def _pause_update(both: Clusters) -> None:
    service = both.docker.services["shop_web"]
    service["UpdateStatus"] = {"State": "paused"}
    service["Spec"]["TaskTemplate"] = {"ContainerSpec": {"Image": "broken"}}


def test_migration_accepts_paused_update_when_tasks_have_current_version(both: Clusters) -> None:
    both.docker.services["shop_web"]["UpdateStatus"] = {"State": "paused"}
    assert both.run(), both.output


def test_rollback_fails_while_restored_service_crashes(both: Clusters, monkeypatch: pytest.MonkeyPatch) -> None:
    assert both.run(*APPLY), both.output
    both.docker.crashes["shop_db"] = -1
    monkeypatch.setattr("swarmbus.features.swarm_migration.workflows.cutover.WAIT_S", 2.0)
    both.swarm.scale("shop_db", 0)  # The service doesn't work here either, so the stack stays in Docker Swarm.
    both.swarm.advance_time(5)
    for _ in "restores the services", "finds them restored":
        assert not both.run(*ROLLBACK, "--stable=100ms")
        assert "in Docker Swarm: non-zero exit (3)" in both.output
        assert "the tasks of shop_db did not keep running" in both.output
        assert not has_returned(both.swarm.service("shop_db").spec), "its node must still be protected"
    monkeypatch.undo()
    assert both.run(*APPLY), both.output


def test_rollback_succeeds_when_crashes_stop(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    both.docker.crashes["shop_db"] = 3
    assert both.run(*ROLLBACK, "--stable=100ms"), both.output
    assert not both.docker.crashes["shop_db"]


def test_rollback_does_not_wait_for_finished_service(both: Clusters) -> None:
    _finish_task(both)
    assert both.run(*ROLLBACK), both.output


@pytest.mark.parametrize(
    ("fields", "slot", "is_changed"),
    [
        ({"Env": ["DATA=/files/{{.Node.ID}}"]}, 1, True),
        ({"Mounts": [{**BIND, "Target": "/{{.Service.ID}}"}]}, 1, True),
        ({"Hostname": "rabbit{{.Task.Slot}}"}, 2, True),
        ({"Hostname": "rabbit{{.Task.Slot}}"}, 1, False),
        ({"Env": ["NODE={{.Node.ID}}"], "Mounts": []}, 1, False),
    ],
)
def test_migration_is_blocked_when_identity_of_service_with_data_changes(
    both: Clusters, fields: Json, slot: int, *, is_changed: bool
) -> None:
    both.docker.add("shop_files", BIND)["TaskTemplate"]["ContainerSpec"] |= fields
    both.docker.tasks[-1]["Slot"] = slot
    assert both.run() != is_changed, both.output
    assert ("gets another value" in both.output) == is_changed


def _add_slot_volumes(both: Clusters) -> None:
    both.docker.add("shop_shards", {**VOLUME, "Source": "shard{{.Task.Slot}}"}, hosts=("n1", "n2"))
    for number in (1, 2):
        add_copies(both.swarm, f"n{number}", key=replace(DATA, name=f"shard{number}"))


@pytest.mark.parametrize(
    ("arrange", "text"),
    [
        (lambda both: both.docker.add("backup_job", VOLUME), "backup_job stays in Docker Swarm, and writes to volume"),
        (lambda both: both.docker.add("shop_far", BIND, hosts=("n3",)), "n3, which has its data, must be an active"),
        (lambda both: both.docker.nodes[1]["Status"].update(State="down"), "it may still run on a node that is down"),
        (lambda both: both.swarm.create_service(name="shop_web"), "both clusters run a service with this name"),
        (lambda both: add_copies(both.swarm, "n1", key=DATA), "another node has a copy too"),
        (lambda both: both.docker.nodes[0].update(ID="n1"), "is a socket of this cluster"),
        (_add_slot_volumes, "could not return each replica"),
        (_finish_task, "has exited with code 0, and would run again"),
        (lambda both: _finish_task(both, restart="any"), "not all of its tasks are running"),
        (lambda both: _finish_task(both, "failed"), "not all of its tasks are running"),
        (lambda both: _finish_task(both, "pending"), "not all of its tasks are running"),
        (_pause_update, "its update is unfinished"),
        (_add_image_volume, "deletes the anonymous volumes at /var/lib/db"),
        (lambda both: both.docker.add("shop_far", {**VOLUME, "Source": ""}), "deletes the anonymous volumes at /data"),
    ],
)
def test_migration_changes_nothing_when_user_must_act(
    both: Clusters, arrange: Callable[[Clusters], object], text: str
) -> None:
    arrange(both)
    before = deepcopy(both.docker.services), both.list_specs()
    assert not both.run(*APPLY)
    assert text in both.output
    assert (both.docker.services, both.list_specs()) == before


@pytest.mark.parametrize(
    ("arrange", "text"),
    [
        (lambda both: both.swarm.set_image("shop_db", "app:2"), "the old one may not be able to read the data"),
        (lambda both: both.docker.nodes.pop(), "is not a ready Docker Swarm node"),
        (lambda both: both.swarm.lose_node("n2"), "it may still run on a node that is down"),
    ],
)
def test_rollback_changes_nothing_when_user_must_act(
    both: Clusters, arrange: Callable[[Clusters], object], text: str
) -> None:
    assert both.run(*APPLY)
    arrange(both)
    before = deepcopy(both.docker.services), both.list_specs()
    assert not both.run(*ROLLBACK)
    assert text in both.output
    assert (both.docker.services, both.list_specs()) == before


def _copy_service(both: Clusters, name: str, new_name: str, path_suffix: str = "") -> None:
    spec = both.swarm.service(name).spec
    mounts = tuple(replace(each, source=each.source + path_suffix) for each in spec.task.container.mounts)
    spec = replace(spec, task=replace(spec.task, container=replace(spec.task.container, mounts=mounts)))
    both.swarm.create_service(replace(spec, annotations=replace(spec.annotations, name=new_name)))
    both.swarm.advance_time(5)


@pytest.mark.parametrize("suffix", ["", "/", "/uploads"])
def test_stack_does_not_move_while_renamed_service_writes_to_host_path(both: Clusters, suffix: str) -> None:
    both.docker.add("shop_files", BIND, hosts=("n1",))
    assert both.run(*APPLY), both.output
    _copy_service(both, "shop_files", "shop_renamed", suffix)
    both.swarm.remove_service("shop_files")
    both.swarm.advance_time(5)
    for arguments in ROLLBACK, APPLY:
        assert not both.run(*arguments)
        assert "shop_renamed writes to the same volume or host path" in both.output
    assert not both.docker.tasks


def test_rollback_fails_if_service_stays_in_swarmbus(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    _copy_service(both, "shop_agent", "shop_added")
    assert not both.run(*ROLLBACK)
    assert "not returned to Docker Swarm: shop_added" in both.output
    both.check_runs_in_docker()


def test_service_rollback_cannot_undo_migration_or_return(both: Clusters) -> None:
    for arguments in APPLY, ROLLBACK:
        assert both.run(*arguments), both.output
        service = both.swarm.service("shop_agent")
        request = control.UpdateServiceRequest(service_id=service.id, version=service.meta.version, rollback=True)
        with pytest.raises(SwarmError, match="moved it between swarmbus and Docker Swarm"):
            update_service(both.swarm.state, request, both.swarm.now)


def test_rollback_is_rejected_while_task_of_removed_global_service_runs(both: Clusters) -> None:
    both.docker.add("shop_files", BIND, hosts=("n1", "n2"), Mode={"Global": {}})
    assert both.run(*APPLY), both.output
    both.swarm.responsive_nodes.clear()
    both.swarm.remove_service("shop_files")
    assert not both.run("--rollback")
    assert "a task of the removed service shop_files still writes" in both.output


def test_rollback_ignores_task_of_removed_service_without_its_data(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    both.swarm.remove_service("shop_db")
    both.swarm.advance_time(5)
    both.swarm.responsive_nodes.clear()
    both.swarm.remove_service("shop_agent")
    assert both.run("--rollback"), both.output


def test_other_stack_on_host_path_prevents_rollback_only_if_it_replaced_service(both: Clusters) -> None:
    both.docker.add("shop_files", BIND, hosts=("n1",))
    assert both.run(*APPLY), both.output
    spec = both.swarm.service("shop_files").spec
    both.swarm.create_service(replace(spec, annotations=replace(spec.annotations, name="store_files", labels={})))
    both.swarm.advance_time(5)
    assert both.run("--rollback"), both.output
    assert "warning: service store_files writes to the same" in both.output
    both.swarm.remove_service("shop_files")
    both.swarm.advance_time(5)
    assert not both.run("--rollback")
    assert "shop_files: service store_files writes to the same" in both.output


def test_rollback_fails_if_service_has_no_replicas_in_either_cluster(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    both.docker.add("shop_imported", hosts=())
    _copy_service(both, "shop_db", "shop_imported", "-other")
    both.swarm.scale("shop_imported", 0)
    both.swarm.advance_time(60)
    assert not both.run(*ROLLBACK)
    assert "not returned to Docker Swarm: shop_imported" in both.output


def _add_writer(both: Clusters, mount: Mount) -> None:
    """Create a service of the stack in swarmbus that Docker Swarm doesn't have."""
    spec = both.swarm.service("shop_agent").spec
    task = replace(spec.task, placement=Placement(), container=replace(spec.task.container, mounts=(mount,)))
    both.swarm.create_service(replace(spec, annotations=replace(spec.annotations, name="shop_new"), task=task))
    both.swarm.advance_time(5)


BOUND = {"type": "none", "o": "bind", "device": "/srv//files"}


@pytest.mark.parametrize(
    "mount",
    [
        Mount(source="/srv/x/../files", target="/d"),
        Mount(source="/var/lib/docker/volumes/data/_data", target="/d"),
        Mount(type=MountType.VOLUME, source="bound", target="/d", volume_driver_options=BOUND),
        Mount(type=MountType.VOLUME, source="external", target="/d"),
    ],
)
def test_rollback_is_rejected_when_other_mount_has_same_data(both: Clusters, mount: Mount) -> None:
    both.docker.add("shop_files", BIND)
    both.docker.lists["volumes"] = {"Volumes": [{"Name": "external", "Options": BOUND}]}
    assert both.run(*APPLY), both.output
    _add_writer(both, mount)
    assert not both.run(*ROLLBACK)
    assert "shop_new writes to the same volume or host path" in both.output
    assert not both.docker.tasks


def _act_before(monkeypatch: pytest.MonkeyPatch, owner: object, method: str, act: Callable[[], object]) -> None:
    """Run another client's action just before the first call of a method."""
    original = getattr(owner, method)

    def call(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(owner, method, original)
        act()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, method, call)


@pytest.mark.parametrize("method", ["_wait_until_stopped", "_wait_until_stable"])
def test_rollback_leaves_docker_swarm_stopped_when_writer_is_deployed_meanwhile(
    both: Clusters, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    both.docker.add("shop_files", BIND)
    assert both.run(*APPLY), both.output
    _act_before(monkeypatch, Cutover, method, lambda: _add_writer(both, Mount(source="/srv/files", target="/d")))
    assert not both.run(*ROLLBACK)
    assert "shop_files was left stopped: service shop_new writes" in both.output
    assert ("starting shop_files" in both.output) is (method == "_wait_until_stable")
    assert not both.docker.tasks
    both.swarm.remove_service("shop_new")
    both.swarm.advance_time(5)
    assert both.run(*ROLLBACK), both.output
    assert both.docker.list_hosts("shop_files") == ["n2"]


@pytest.mark.parametrize("method", ["_wait_until_stopped", "make_progress_callback"])
def test_migration_leaves_swarmbus_stopped_when_docker_swarm_service_is_renamed_meanwhile(
    both: Clusters, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def rename() -> None:
        del both.docker.services["shop_files"]
        both.docker.add("shop_renamed", BIND)

    both.docker.add("shop_files", BIND)
    _act_before(monkeypatch, Cutover, method, rename)
    assert not both.run(*APPLY)
    assert "shop_renamed stays in Docker Swarm, and writes to /srv/files" in both.output
    assert not both.list_hosts("shop_files")
    both.check_runs_in_docker()


def test_rollback_continues_when_service_is_removed_meanwhile(both: Clusters, monkeypatch: pytest.MonkeyPatch) -> None:
    assert both.run(*APPLY), both.output
    _act_before(monkeypatch, Cutover, "_wait_until_stopped", lambda: both.swarm.remove_service("shop_db"))
    assert both.run(*ROLLBACK), both.output
    both.check_runs_in_docker()


@pytest.mark.parametrize("service", ["shop_agent", "shop_db"])
def test_preview_lists_container_that_was_shut_down_before_its_start(both: Clusters, service: str) -> None:
    status = {"State": "shutdown", "ContainerStatus": {"ContainerID": "old"}}
    both.docker.tasks.append({**both.docker.tasks[0], "ServiceID": service, "Status": status})
    labels = both.original["shop_agent"]["Labels"]
    both.docker.containers.append({"Id": "old", "State": "created", "Labels": labels, "Mounts": [BIND]})
    assert not both.run()
    assert "run `docker rm old`" in both.output


def test_migration_does_not_make_existing_standby_service_admin_only(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    assert both.run(*ROLLBACK), both.output
    both.docker.services["shop_agent"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = [BIND]
    assert not both.run(*APPLY)
    assert "run `swarmctl service rm shop_agent`" in both.output


def test_verified_stack_keeps_running_when_last_docker_request_fails(
    both: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    _act_before(monkeypatch, Cutover, "make_progress_callback", lambda: setattr(both.docker, "is_reachable", False))
    assert not both.run(*APPLY), both.output
    assert "runs in swarmbus, but the last check for other writers failed" in both.output
    both.check_runs_in_swarmbus()


def test_preview_warns_when_other_stack_writes_to_volume(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    spec = both.swarm.service("shop_db").spec
    assert both.run(*ROLLBACK), both.output
    assert both.run()
    assert "cannot return" not in both.output
    both.swarm.create_service(replace(spec, annotations=replace(spec.annotations, name="store_db", labels={})))
    both.swarm.advance_time(5)
    assert both.run(), both.output
    assert "warning: service store_db writes to the same volume or host path; stop it first, or the" in both.output


@pytest.mark.parametrize("is_early", [True, False], ids=["before", "during"])
def test_repeated_migration_checks_writers_of_services_that_it_does_not_start(
    both: Clusters, monkeypatch: pytest.MonkeyPatch, *, is_early: bool
) -> None:
    assert both.run(*APPLY), both.output
    if is_early:
        both.docker.add("other_db", VOLUME)
    else:
        _act_before(monkeypatch, Cutover, "make_progress_callback", lambda: both.docker.add("other_db", VOLUME))
    assert not both.run(*APPLY)
    assert "other_db stays in Docker Swarm, and writes to" in both.output
    assert ("blocked service shop_db" in both.output) is is_early
    assert "left stopped" not in both.output
    assert both.list_hosts("shop_db") == ["n2"]


@pytest.mark.parametrize("passed_checks", [1, 2])
def test_rotation_during_migration_leaves_stack_in_docker_swarm(
    both: Clusters, monkeypatch: pytest.MonkeyPatch, passed_checks: int
) -> None:
    checks = iter((*[None] * passed_checks, Conflict("config site was written by another client")))

    def check(*_: object) -> None:
        if error := next(checks):
            raise error

    async def trust_config(_context: object, steps: list[object], *_: object, **__: object) -> object:
        return steps, {("config", "site")}

    monkeypatch.setattr("swarmbus.features.swarm_migration.core.trust.check_not_rotated", check)
    monkeypatch.setattr("swarmbus.features.swarm_migration.workflows.migration.reject_untrusted", trust_config)
    assert not both.run(*APPLY)
    if passed_checks == 1:
        assert not both.swarm.state.services, "a rerun would trust the objects of a standby service"
    else:
        both.check_runs_in_docker()


SLOT_PATH = {**BIND, "Source": "/srv/{{.Task.Slot}}"}


@pytest.mark.parametrize(
    ("mount", "fields"),
    [
        ({**VOLUME, "Source": "v-{{.Node.ID}}"}, {}),
        ({**VOLUME, "Source": "v-{{.Service.ID}}"}, {}),
        ({**VOLUME, "Source": "v-{{.Task.Name}}"}, {}),
        ({**VOLUME, "Source": "v-{{.Task.Slot}}"}, {"Mode": {"Global": {}}}),
        ({**BIND, "Source": "/srv/{{ .Node.Platform.Architecture }}"}, {}),
        ({**BIND, "Source": "/srv/{{.Service.Labels.tier}}"}, {}),
        ({**VOLUME, "Source": "v", "VolumeOptions": {"DriverConfig": {"Options": {"device": "/{{.Task.ID}}"}}}}, {}),
    ],
)
def test_migration_rejects_template_that_can_select_other_data(both: Clusters, mount: Json, fields: Json) -> None:
    both.docker.add("shop_files", mount, **fields)
    assert not both.run()
    assert "can select other data" in both.output


def test_hostname_template_keeps_service_on_its_host(both: Clusters) -> None:
    both.docker.add("shop_files", {**VOLUME, "Source": "{{.Service.Name}}-{{.Node.Hostname}}"})
    assert both.run(*APPLY), both.output
    assert "node.hostname==n2" in both.swarm.service("shop_files").spec.task.placement.constraints
    both.docker.lists["volumes"] = {"Volumes": [{"Name": "shop_files-n2"}]}
    assert both.run(*ROLLBACK), both.output
    assert both.docker.list_hosts("shop_files") == ["n2"]


@pytest.mark.parametrize("mount", [SLOT_PATH, {**VOLUME, "Source": "v{{.Task.Slot}}"}])
def test_migration_rejects_slot_template_when_slots_have_gap(both: Clusters, mount: Json) -> None:
    both.docker.add("shop_files", mount)
    both.docker.tasks[-1]["Slot"] = 2
    add_copies(both.swarm, "n2", key=replace(DATA, name="v2"))
    assert not both.run()
    assert "would start slot 1 (slots in use: 2)" in both.output


def test_migration_rejects_slot_template_in_paths_on_several_hosts(both: Clusters) -> None:
    both.docker.add("shop_files", SLOT_PATH, hosts=("n1", "n2"))
    assert not both.run()
    assert "another replica's host" in both.output


def test_rollback_of_slot_template_requires_same_slots(both: Clusters) -> None:
    both.docker.add("shop_files", SLOT_PATH, hosts=("n2", "n2"))
    assert both.run(*APPLY), both.output
    assert both.run("--rollback"), both.output
    spec = both.swarm.service("shop_files").spec
    both.swarm.update_service("shop_files", replace(spec, mode=replace(spec.mode, replicas=1)))
    assert not both.run(*ROLLBACK)
    assert "swarmctl service scale shop_files=2" in both.output


def test_rollback_rejects_slot_template_when_slots_have_gap(both: Clusters) -> None:
    both.docker.add("shop_files", SLOT_PATH)
    assert both.run(*APPLY), both.output
    [task] = both.swarm.state.tasks_of_service(both.swarm.service("shop_files").id).values()
    assert both.swarm.write(build_update_op(replace(task, slot=2))).conflict is None
    assert not both.run("--rollback")
    assert "would start slot 1 (slots in use: 2)" in both.output


@pytest.mark.parametrize("is_return", [True, False])
def test_move_is_rejected_when_pinned_volume_is_missing(both: Clusters, is_return: bool) -> None:
    assert both.run(*APPLY), both.output
    assert is_return or both.run(*ROLLBACK), both.output
    pinned = both.swarm.state.find_pinned_volume(DATA)
    assert pinned is not None
    both.swarm.held[NodeId("n2")].clear()
    both.swarm.write(build_update_op(replace(pinned, missing=True)))
    assert not both.run(*(ROLLBACK if is_return else APPLY))
    assert "volume data is missing from node n2" in both.output
    assert "stopping" not in both.output
