"""Tests in virtual time that an expired stack is removed with all of its resources, and that nothing else is removed."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.apps import update_app
from swarmbus.dispatcher.core.orchestrator.stack_expiry import StackExpiryLoop
from swarmbus.kit.messages.apps import UpdateAppRequest
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.ids import ConfigId, NetworkId, NodeId, SecretId
from swarmbus.kit.model.objects import Config, Secret, Service
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    FileTarget,
    Global,
    Mount,
    NetworkAttachmentConfig,
    Replicated,
    SecretReference,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, NodeState, TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key
from swarmbus.kit.model.workloads.stack_expiry import (
    EXPIRY_LABEL,
    StackEnd,
    expiry_label_value,
    expiry_record_name,
    group_label_value,
    group_record_name,
    parse_expiry_record,
)
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.simulated.convergence import MemorySwarm

DAY_S = 86_400.0
PREVIEW = "site-pr-7"


def labels(stack: str, *, ends: bool = True) -> dict[str, str]:
    return {STACK_LABEL: stack, **({EXPIRY_LABEL: expiry_label_value(stack)} if ends else {})}


class Harness:
    """A cluster with a permanent stack, ``site``, and a preview copy that expires in three days."""

    def __init__(self) -> None:
        self.swarm = MemorySwarm(2)
        self.deploy("site", ends=False)
        self.swarm.advance_time(DAY_S)
        self.deploy(PREVIEW)
        self.end(self.swarm.now + 3 * DAY_S)
        self.elect_leader()

    def elect_leader(self, **clock_offsets: float) -> None:
        """Elect a new leader and report each node's clock offset to it."""
        self.swarm.become_leader()
        for node in ("n1", "n2"):
            self.loop.record_node_clock_offset(NodeId(node), clock_offsets.get(node, 0.0))

    @property
    def loop(self) -> StackExpiryLoop:
        return self.swarm.planning.loop(StackExpiryLoop)

    def deploy(self, stack: str, *, ends: bool = True) -> None:
        swarm, stack_labels = self.swarm, labels(stack, ends=ends)
        network = swarm.create_network(
            f"{stack}_net", annotations=Annotations(name=f"{stack}_net", labels=stack_labels)
        )
        secret = Secret(
            id=SecretId(f"{stack}-key"),
            spec=SecretSpec(annotations=Annotations(name=f"{stack}_key", labels=stack_labels), data=b"x"),
        )
        config = Config(
            id=ConfigId(f"{stack}-file"),
            spec=ConfigSpec(annotations=Annotations(name=f"{stack}_file", labels=stack_labels)),
        )
        swarm.write(create(secret), create(config))
        self.run(stack, "db", f"{stack}_data", stack_labels, secret=secret)
        self.run(stack, "web", "", stack_labels, network=network.id)

    def run(
        self,
        stack: str,
        name: str,
        volume: str,
        stack_labels: dict[str, str],
        *,
        mode: ServiceMode | None = None,
        **uses: object,
    ) -> Service:
        secret = uses.get("secret")
        container = ContainerSpec(
            mounts=(Mount(type=MountType.VOLUME, source=volume, target="/data"),) if volume else (),
            secrets=(SecretReference(secret_id=secret.id, secret_name=secret.name, target=FileTarget(name="k")),)
            if isinstance(secret, Secret)
            else (),
        )
        networks = (NetworkAttachmentConfig(target=NetworkId(str(uses["network"]))),) if "network" in uses else ()
        spec = ServiceSpec(
            annotations=Annotations(name=f"{stack}_{name}", labels=stack_labels),
            task=TaskSpec(driver="fake", container=container, networks=networks),
            mode=mode or Replicated(),
        )
        service = self.swarm.create_service(spec)
        self.swarm.settle()
        return service

    def end(self, at: float, volumes: tuple[str, ...] = (f"node/{PREVIEW}_data",)) -> None:
        """Create or update the preview stack's expiry record."""
        end = StackEnd(stack=PREVIEW, at=at, volumes=volumes)
        spec = ConfigSpec(annotations=Annotations(name=expiry_record_name(PREVIEW), labels=end.labels))
        existing = self.swarm.state.configs.get(ConfigId("note"))
        self.swarm.write(
            create(Config(id=ConfigId("note"), spec=spec))
            if existing is None
            else build_update_op(replace(existing, spec=spec))
        )

    def pass_time(self, seconds: float) -> None:
        """Advance time and simulate nodes removing the requested volumes."""
        self.swarm.advance_time(seconds)
        for volume in self.loop.take_volumes_to_remove():
            if volume.node_id not in self.swarm.responsive_nodes:
                continue  # the node is unreachable
            held = self.swarm.held[volume.node_id].pop(get_volume_key(volume.held))
            self.swarm.report_volumes(volume.node_id, held)
        self.swarm.settle()

    @property
    def existing_names(self) -> set[str]:
        """The names of all existing resources, including volumes."""
        state = self.swarm.state
        tables = (state.services, state.networks, state.secrets, state.configs, state.local_volumes)
        return {each.name for table in tables for each in table.values()} - {"ingress"}  # type: ignore[attr-defined]

    @property
    def preview_names(self) -> set[str]:
        return {name for name in self.existing_names if name.startswith(PREVIEW)}


def test_expired_preview_stack_is_fully_removed_and_original_stack_remains() -> None:
    harness = Harness()
    before = harness.existing_names - harness.preview_names
    harness.pass_time(3 * DAY_S - 60)
    assert {
        f"{PREVIEW}_db",
        f"{PREVIEW}_web",
        f"{PREVIEW}_data",
        f"{PREVIEW}_net",
        f"{PREVIEW}_key",
    } <= harness.existing_names
    harness.pass_time(120)
    harness.pass_time(600)
    assert harness.preview_names == set()
    assert harness.existing_names == before
    assert "site_data" in before
    assert all(task.status.state is TaskState.RUNNING for task in harness.swarm.state.tasks.values())


def test_redeploy_extends_expiry() -> None:
    harness = Harness()
    harness.pass_time(2 * DAY_S)
    harness.end(harness.swarm.now + 3 * DAY_S)
    harness.pass_time(2 * DAY_S)
    assert f"{PREVIEW}_db" in harness.existing_names
    harness.pass_time(DAY_S + 60)
    harness.pass_time(600)
    assert harness.preview_names == set()


def test_stack_redeployed_without_ttl_retains_all_resources() -> None:
    """This includes tools without TTL support, which leave the expiry record but deploy services without the label."""
    harness = Harness()
    (web,) = (each for each in harness.swarm.state.services.values() if each.name == f"{PREVIEW}_web")
    spec = replace(web.spec, annotations=replace(web.spec.annotations, labels=labels(PREVIEW, ends=False)))
    harness.swarm.write(build_update_op(replace(web, spec=spec)))
    before = harness.existing_names
    harness.pass_time(9 * DAY_S)
    assert harness.existing_names == before - {expiry_record_name(PREVIEW)}


def test_stack_whose_ttl_was_removed_keeps_volumes_after_its_services_are_removed() -> None:
    harness = Harness()
    (web,) = (each for each in harness.swarm.state.services.values() if each.name == f"{PREVIEW}_web")
    spec = replace(web.spec, annotations=replace(web.spec.annotations, labels=labels(PREVIEW, ends=False)))
    harness.swarm.write(build_update_op(replace(web, spec=spec)))
    harness.pass_time(60)
    assert expiry_record_name(PREVIEW) not in harness.existing_names
    harness.swarm.write(
        *(build_remove_op(each) for each in harness.swarm.state.services.values() if each.name.startswith(PREVIEW))
    )
    harness.pass_time(9 * DAY_S)
    assert f"{PREVIEW}_data" in harness.existing_names


@pytest.mark.parametrize("stack", [f"{PREVIEW}_data", f"{PREVIEW}1", "site-pr"])
def test_stacks_with_same_name_prefix_are_not_removed(stack: str) -> None:
    harness = Harness()
    harness.deploy(stack)
    stack_labels = {name for name in harness.existing_names if name.startswith(f"{stack}_")} - {f"{PREVIEW}_data"}
    harness.pass_time(4 * DAY_S)
    harness.pass_time(600)
    assert stack_labels <= harness.existing_names
    assert f"{PREVIEW}_db" not in harness.existing_names


def test_stack_expiry_keeps_preexisting_volumes_and_volumes_of_other_stacks() -> None:
    harness = Harness()
    harness.run("other", "db", f"{PREVIEW}_data", labels("other", ends=False), mode=Replicated(replicas=0))
    harness.end(harness.swarm.now + DAY_S, (f"node/{PREVIEW}_data", "node/site_data", f"node/{PREVIEW}_old"))
    harness.swarm.held[NodeId("n1")][VolumeKey(engine="", name=f"{PREVIEW}_old")] = replace(
        next(iter(harness.swarm.held[NodeId("n1")].values())),
        name=f"{PREVIEW}_old",
        made_at=harness.swarm.now - 2 * DAY_S,
    )
    harness.swarm.report_volumes(NodeId("n1"))
    harness.pass_time(2 * DAY_S)
    harness.pass_time(600)
    assert {f"{PREVIEW}_data", "site_data", f"{PREVIEW}_old"} <= harness.existing_names
    assert f"{PREVIEW}_db" not in harness.existing_names


def test_resources_used_by_other_stacks_are_not_removed() -> None:
    harness = Harness()
    secret = harness.swarm.state.secrets[SecretId(f"{PREVIEW}-key")]
    (network,) = (each for each in harness.swarm.state.networks.values() if each.name == f"{PREVIEW}_net")
    harness.run("other", "web", "", labels("other", ends=False), secret=secret, network=network.id)
    harness.pass_time(4 * DAY_S)
    harness.pass_time(600)
    assert harness.preview_names == {f"{PREVIEW}_key", f"{PREVIEW}_net"}


def test_leader_with_wrong_clock_does_not_expire_stacks() -> None:
    harness = Harness()
    harness.swarm.now += 300 * DAY_S  # simulate a leader that starts with a wrong clock
    harness.elect_leader(n1=0.0, n2=-300 * DAY_S)
    before = harness.existing_names
    harness.pass_time(60)
    assert harness.existing_names == before
    harness.elect_leader()
    harness.pass_time(60)
    assert f"{PREVIEW}_db" not in harness.existing_names


def test_no_stack_expires_until_some_node_has_reported_its_clock() -> None:
    harness = Harness()
    harness.swarm.become_leader()
    before = harness.existing_names
    harness.pass_time(4 * DAY_S)
    assert harness.existing_names == before


def test_stack_expiry_removes_per_slot_volumes_but_not_volumes_with_similar_names() -> None:
    harness = Harness()
    stack_labels = labels(PREVIEW)
    harness.run(PREVIEW, "slots", f"{PREVIEW}_v-{{{{.Task.Slot}}}}", stack_labels)
    harness.run("other", "x", f"{PREVIEW}_v-old", labels("other", ends=False))
    harness.end(harness.swarm.now + DAY_S, (f"node/{PREVIEW}_v-*",))
    assert f"{PREVIEW}_v-1" in harness.existing_names
    harness.pass_time(DAY_S + 60)
    harness.pass_time(600)
    assert f"{PREVIEW}_v-1" not in harness.existing_names
    assert f"{PREVIEW}_v-old" in harness.existing_names


def test_global_service_volumes_are_removed_on_every_node() -> None:
    harness = Harness()
    harness.run(PREVIEW, "agent", f"{PREVIEW}_cache", labels(PREVIEW), mode=Global())
    harness.end(harness.swarm.now + DAY_S, (f"node/{PREVIEW}_cache",))
    assert sum(each.name == f"{PREVIEW}_cache" for each in harness.swarm.state.local_volumes.values()) == 2
    harness.pass_time(DAY_S + 60)
    harness.pass_time(600)
    assert f"{PREVIEW}_cache" not in harness.existing_names


def test_stack_is_not_removed_when_its_expiry_is_extended_concurrently() -> None:
    harness = Harness()
    swarm = harness.swarm
    swarm.now += 3 * DAY_S + 1
    proposals = swarm.plan()
    assert proposals, "the leader must be about to remove the preview environment"
    harness.end(swarm.now + DAY_S)
    swarm.settle()
    assert {f"{PREVIEW}_db", f"{PREVIEW}_web"} <= harness.existing_names


def test_malformed_expiry_record_is_ignored() -> None:
    good = StackEnd(stack=PREVIEW, at=1e9, volumes=("node/a",)).labels
    for name, note_labels in (
        (expiry_record_name(PREVIEW), {**good, EXPIRY_LABEL: "soon"}),
        ("site_file", good),
        (expiry_record_name(PREVIEW), {EXPIRY_LABEL: good[EXPIRY_LABEL]}),
    ):
        spec = ConfigSpec(annotations=Annotations(name=name, labels=note_labels))
        assert parse_expiry_record(Config(id=ConfigId("x"), spec=spec)) is None
    spec = ConfigSpec(annotations=Annotations(name=expiry_record_name(PREVIEW), labels=good))
    assert parse_expiry_record(Config(id=ConfigId("x"), spec=spec)) == StackEnd(
        stack=PREVIEW, at=1e9, volumes=("node/a",)
    )


def test_stack_expiry_removes_volume_that_node_reports_after_stack_is_removed() -> None:
    """Otherwise, a stack removed right after deployment would leave its data behind."""
    harness = Harness()
    harness.end(harness.swarm.now)
    (volume,) = (each for each in harness.swarm.state.local_volumes.values() if each.name == f"{PREVIEW}_data")
    held = harness.swarm.held[volume.node_id].pop(get_volume_key(volume.held))
    harness.swarm.write(build_update_op(replace(volume, held=replace(held, made_at=0.0))))
    harness.pass_time(20)
    assert f"{PREVIEW}_db" not in harness.existing_names
    harness.swarm.held[volume.node_id][get_volume_key(held)] = held
    harness.swarm.report_volumes(volume.node_id)
    harness.pass_time(1)
    harness.pass_time(600)
    assert harness.preview_names == set()


def test_stack_expiry_deletes_record_of_volume_that_was_never_created() -> None:
    harness = Harness()
    harness.end(harness.swarm.now)
    (volume,) = (each for each in harness.swarm.state.local_volumes.values() if each.name == f"{PREVIEW}_data")
    held = harness.swarm.held[volume.node_id].pop(get_volume_key(volume.held))
    harness.swarm.write(build_update_op(replace(volume, held=replace(held, made_at=0.0))))
    harness.pass_time(900)
    assert harness.preview_names == set()


@pytest.mark.parametrize("seed", range(6))
def test_new_leader_resumes_stack_removal_at_any_step(seed: int) -> None:
    rng = random.Random(seed)
    harness = Harness()
    swarm, before = harness.swarm, harness.existing_names - harness.preview_names
    swarm.now += 3 * DAY_S + 1
    for _ in range(20):
        for proposal in swarm.plan():
            if rng.random() < 0.6:
                swarm.commit(proposal)
        if rng.random() < 0.4:
            harness.elect_leader()
        swarm.run_agents()
    harness.elect_leader()
    for _ in range(3):
        harness.pass_time(400)
    assert harness.preview_names == set()
    assert harness.existing_names == before


@pytest.mark.parametrize("downtime_s", [600.0, 3 * DAY_S])
def test_volume_on_down_node_is_removed_when_node_returns(downtime_s: float) -> None:
    harness = Harness()
    (volume,) = (each for each in harness.swarm.state.local_volumes.values() if each.name == f"{PREVIEW}_data")
    harness.swarm.lose_node(volume.node_id)
    harness.end(harness.swarm.now)
    for _ in range(10):
        harness.pass_time(downtime_s / 10)
    assert harness.preview_names == {f"{PREVIEW}_data", expiry_record_name(PREVIEW)}
    harness.swarm.set_node_state(volume.node_id, NodeState.READY)
    harness.swarm.responsive_nodes.add(volume.node_id)
    for _ in range(3):
        harness.pass_time(400)
    assert harness.preview_names == set()


def test_stack_expiry_cannot_remove_volume_of_other_stack() -> None:
    """Otherwise, a user allowed to create a stack's configs could make the cluster remove other users' volumes."""
    end = StackEnd(stack=PREVIEW, at=1e9, volumes=("node/prod_data", f"node/{PREVIEW}1_data", f"node/{PREVIEW}_data"))
    names = ("prod_data", f"{PREVIEW}1_data", f"{PREVIEW}_data", f"{PREVIEW}-data")
    assert [name for name in names if end.includes_volume(VolumeKey(engine="", name=name))] == [f"{PREVIEW}_data"]


@pytest.mark.parametrize("stack", ["site", ""])
def test_expired_group_is_removed_without_other_objects_of_its_stack(stack: str) -> None:
    harness = Harness()
    before = harness.existing_names
    end = StackEnd(stack=stack, group="site_fork", at=harness.swarm.now + DAY_S, volumes=("node/site_fork-data",))
    record = ConfigSpec(annotations=Annotations(name=group_record_name(end.group), labels=end.labels))
    harness.swarm.write(create(Config(id=ConfigId("group"), spec=record)))
    member = {EXPIRY_LABEL: group_label_value(end.group)}
    harness.run("site", "fork", "site_fork-data", member | ({STACK_LABEL: stack} if stack else {}))
    harness.run("other", "imitation", "", member | {STACK_LABEL: "other"})

    harness.pass_time(DAY_S - 60)
    assert {"site_fork", "site_fork-data", "site_fork.ends"} <= harness.existing_names
    for _ in range(4):
        harness.pass_time(120)
    assert harness.existing_names == before | {"other_imitation"}


@pytest.mark.parametrize("ends", [False, True])
def test_retained_service_expires_with_stack_only_if_it_has_expiry_label(ends: bool) -> None:
    harness = Harness()
    harness.run(PREVIEW, "kept", f"{PREVIEW}_own", {**labels(PREVIEW, ends=ends), RETAINED_LABEL: "true"})
    harness.end(harness.swarm.now + DAY_S, (f"node/{PREVIEW}_own",))
    harness.pass_time(DAY_S + 60)
    harness.pass_time(600)
    assert harness.preview_names - {f"{PREVIEW}_data"} == (set() if ends else {f"{PREVIEW}_kept", f"{PREVIEW}_own"})


@pytest.mark.parametrize("data", ["none", "volume", "database"])
def test_variables_expire_only_with_last_data(data: str) -> None:
    harness, change = Harness(), AppChange.of_variables({"A": "1"})
    harness.swarm.write(
        *update_app(harness.swarm.state, UpdateAppRequest(stack=PREVIEW, change=change), None, "app").ops
    )
    if data == "volume":
        harness.run(PREVIEW, "files", f"{PREVIEW}_unlisted", labels(PREVIEW))
    elif data == "database":
        harness.run(PREVIEW, "main", "", {**labels(PREVIEW, ends=False), RETAINED_LABEL: ""})
    for seconds in (3 * DAY_S + 60, 600, 600):
        harness.pass_time(seconds)
    assert expiry_record_name(PREVIEW) not in harness.preview_names
    assert ("app" in harness.swarm.state.resources) is (data != "none")
