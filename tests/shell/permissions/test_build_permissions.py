"""Tests who can start and use a cluster build, through the gateway's and the leader's real handlers."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import DEFAULT, AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck, authorize_exec_session
from swarmbus.dispatcher.shell.runner_jobs import RunnerStopped
from swarmbus.features.applications.cluster_builds import coordinator, messages, task_status
from swarmbus.features.applications.cluster_builds.build_spec import list_builds
from swarmbus.features.applications.cluster_builds.dockerfile.permission import create_grant_spec
from swarmbus.features.applications.cluster_builds.jobs import BUILD
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages import control
from swarmbus.kit.messages.exec import Attach, ExecSource, ForwardPort, OpenExec, ReadFiles, RunCommand, WriteFiles
from swarmbus.kit.messages.extensions import CREATE_RESOURCE, CreateResourceRequest
from swarmbus.kit.messages.host_usage import HostUsage, NodeUsage
from swarmbus.kit.model.objects import NodeStatus, Object, Resource, Secret, Service
from swarmbus.kit.model.objects_part import list_system_secret_types
from swarmbus.kit.model.quotas import Quota, QuotaLimits
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import SecretSpec
from swarmbus.kit.model.workloads.build_tasks import BUILD_OPTION, NODES_OPTION, is_root_build
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.wire.codec import encode
from tests.support.components.user_requests import (
    CLUSTER,
    OPERATOR,
    SITE_OPERATOR,
    Manager,
    annotate,
    build_account,
    build_state,
    list_objects,
)
from tests.support.inputs.build_nodes import create_build_node
from tests.support.running import run_async

ADMIN = replace(OPERATOR, name="ada", role=UserRole.ADMIN, public_key=b"a" * 32)
VIEWER = replace(OPERATOR, name="vera", role=UserRole.VIEWER, public_key=b"v" * 32)
PASSWORD_SECRET = next(each.name for each in list_system_secret_types() if each.name)
PROGRAM = RunCommand(argv=BUILD.command, input=True)
HOST = HostUsage(cpus=1, busy_millicpus=0, memory_bytes=2 << 30, used_memory_bytes=0, available_memory_bytes=1 << 30)


class Builds(Manager):
    def __init__(self, *objects: Object) -> None:
        accounts = map(build_account, (ADMIN, OPERATOR, SITE_OPERATOR, VIEWER))
        super().__init__(build_state(create_build_node("n1"), *accounts, *objects))
        self.host, self.leader = HOST, self._requests.leader
        self.leader.list_node_usage = lambda: (NodeUsage(node_id="n1", host=self.host),)
        self.runner = AsyncMock(**{"run.return_value": encode(messages.StoredImage(digest="stored"))})
        dependencies = SimpleNamespace(requests=self._requests, runner=self.runner)
        self.coordinator = coordinator.BuildCoordinator(dependencies)

    def request(self, user: User, method: Any, message: Any) -> Any:
        return run_async(self.send(user, method, message))

    def start(self, user: User, stack: str = "site", **needs: Any) -> messages.BuildStatus:
        request = messages.StartBuildRequest(ticket="t", needs=messages.BuildNeeds(stack=stack, **needs))
        return self.request(user, messages.START_BUILD, request)

    def finish(self, user: User) -> None:
        self.request(user, messages.FINISH_BUILD, messages.FinishBuildRequest(ticket="t"))

    @property
    def service(self) -> Service:
        (service,) = self.state.services.values()
        return service

    def can_exec(self, user: User, act: Any) -> bool:
        state = build_state(*list_objects(self.state), build_account(user))
        try:
            authorize_exec_session(state, f"uid:{user.name}", OpenExec(task_id=self.service.id, act=act))
        except PermissionDenied, NotFound:
            return False
        return True


def start_build(user: User, **needs: Any) -> Builds:
    builds = Builds()
    assert builds.start(user, **needs).memory_bytes == 768 << 20
    return builds


def create_secret(name: str) -> Secret:
    return Secret(id=name, spec=SecretSpec(annotations=annotate(name), data=b"x"))


@pytest.mark.parametrize(
    ("user", "needs"), [(VIEWER, {}), (SITE_OPERATOR, {"stack": "prod"}), (OPERATOR, {"is_trusted": True})]
)
def test_denied_build_stores_nothing(user: User, needs: dict[str, Any]) -> None:
    builds = Builds()
    with pytest.raises(PermissionDenied):
        builds.start(user, **needs)
    assert not builds.state.services
    assert not builds.state.networks


def test_build_caches_differ_by_stack_and_trust() -> None:
    started = (start_build(ADMIN), start_build(ADMIN, is_trusted=True), start_build(ADMIN, stack="shop"))
    assert len({each.service.spec.task.driver_options[BUILD_OPTION] for each in started}) == 3


def test_dockerfile_build_needs_grant_for_its_stack_and_has_own_caches() -> None:
    grant, kind = Resource(id="grant", spec=create_grant_spec("site")), messages.BuildKind.DOCKERFILE
    for user, stack in ((ADMIN, "prod"), (OPERATOR, "Site")):
        with pytest.raises(PermissionDenied, match=f"swarmctl app allow-dockerfile {stack}"):
            Builds(grant).start(user, stack, kind=kind)
    with pytest.raises(PermissionDenied):
        Builds().request(OPERATOR, CREATE_RESOURCE, CreateResourceRequest(spec=grant.spec))
    tasks = []
    for user, needs in (
        (SITE_OPERATOR, {}),
        (SITE_OPERATOR, {"kind": kind}),
        (ADMIN, {"kind": kind, "is_trusted": True}),
    ):
        (builds := Builds(grant)).start(user, **needs)
        tasks.append(builds.service.spec.task)
    assert list(map(is_root_build, tasks)) == [False, True, True]
    assert len({each.driver_options[BUILD_OPTION] for each in tasks}) == 3


def test_build_accepts_longest_stack_name() -> None:
    assert len(start_build(OPERATOR, stack="s" * 63).service.name) <= 63


def test_build_holds_node_until_its_owner_finishes_and_memory_is_measured_again() -> None:
    builds = start_build(SITE_OPERATOR)
    assert builds.start(SITE_OPERATOR).node_name == "n1"
    builds.finish(OPERATOR)
    assert "busy" in builds.start(OPERATOR, "prod").waits_for
    builds.finish(SITE_OPERATOR)
    assert "available memory" in builds.start(OPERATOR, "prod").waits_for
    builds.host = replace(HOST, available_memory_bytes=2 << 30)
    assert builds.start(OPERATOR, "prod").memory_bytes == 1792 << 20


def test_build_expires_and_is_not_restored() -> None:
    state = start_build(OPERATOR).state
    ((service, claim),) = list_builds(state)
    assert not task_status.must_remove(state, service, claim, messages.DURATION_S_MAX - 5)
    assert task_status.must_remove(state, service, claim, messages.DURATION_S_MAX + 5)
    assert all(map(belongs_to_command, (service, *state.networks.values())))


def test_build_starts_while_manager_is_outdated() -> None:
    builds = Builds()
    builds.leader.raft = SimpleNamespace(members=[SimpleNamespace(is_outdated=True, ports=())])
    assert builds.start(ADMIN).node_name == "n1"


def test_build_counts_against_quota() -> None:
    builds = Builds(replace(CLUSTER, quotas=(Quota(stack="site", limits=QuotaLimits(tasks=0)),)))
    with pytest.raises(FailedPrecondition, match="quota exceeded"):
        builds.start(SITE_OPERATOR)
    assert builds.start(OPERATOR, "prod").node_name == "n1"


def test_build_mounts_only_secrets_that_user_could_mount() -> None:
    builds = Builds(*map(create_secret, ("site_token", "prod_token", PASSWORD_SECRET)))
    for name in ("prod_token", "prod_missing"):
        with pytest.raises(InvalidArgument, match="secret not found in stack site"):
            builds.start(SITE_OPERATOR, secrets=(name,))
    with pytest.raises(PermissionDenied):
        builds.start(OPERATOR, secrets=(PASSWORD_SECRET,))
    builds.start(SITE_OPERATOR, secrets=("token",))
    (mounted,) = builds.service.spec.task.container.secrets
    assert (mounted.secret_name, mounted.target.name) == ("site_token", "token")


def test_admins_build_rejects_secret_that_its_operators_could_read_only_there() -> None:
    builds = Builds(*map(create_secret, ("site_token", "prod_token")))
    with pytest.raises(InvalidArgument, match=f"operator {SITE_OPERATOR.name} can use"):
        builds.start(ADMIN, secrets=("prod_token",))
    builds.start(ADMIN, secrets=("token",))


def test_trusted_build_rejects_secret_that_operator_can_change() -> None:
    builds = Builds(create_secret("site_index"))
    builds.start(SITE_OPERATOR, secrets=("index",))
    with pytest.raises(InvalidArgument, match="operators can change"):
        builds.start(ADMIN, is_trusted=True, secrets=("index",))


@pytest.mark.parametrize("owner", [ADMIN, OPERATOR, SITE_OPERATOR])
def test_build_runs_only_fixed_commands_of_its_owner(owner: User) -> None:
    builds = start_build(owner)
    assert [each for each in (ADMIN, OPERATOR, SITE_OPERATOR, VIEWER) if builds.can_exec(each, PROGRAM)] == [owner]
    changes = ({"argv": ("sh",)}, {"env": ("PYTHONPATH=/cache",)}, {"user": "0"}, {"dir": "/cache"}, {"terminal": True})
    others = (Attach(), ReadFiles(path="/cache"), WriteFiles(path="/cache"), ForwardPort(port="1"))
    assert not any(builds.can_exec(owner, act) for act in (*others, *(replace(PROGRAM, **each) for each in changes)))


def test_piped_command_needs_same_permission_as_direct_one() -> None:
    builds = start_build(ADMIN)
    state = build_state(*list_objects(builds.state))
    own = OpenExec(task_id=builds.service.id, act=PROGRAM)
    other = replace(own, act=replace(PROGRAM, argv=("sh",)))
    assert authorize_exec_session(state, "uid:ada", replace(own, source=ExecSource.of(own))).source.request == own
    for request in (replace(own, source=ExecSource.of(other)), replace(other, source=ExecSource.of(own))):
        with pytest.raises(PermissionDenied):
            authorize_exec_session(state, "uid:ada", request)


def test_build_is_closed_to_owner_who_lost_permissions() -> None:
    assert not start_build(ADMIN, is_trusted=True).can_exec(replace(ADMIN, role=UserRole.OPERATOR), PROGRAM)
    assert not start_build(OPERATOR).can_exec(replace(OPERATOR, stacks=("prod",)), PROGRAM)


@pytest.mark.parametrize("user", [ADMIN, OPERATOR, SITE_OPERATOR])
def test_build_cannot_be_copied_or_updated(user: User) -> None:
    builds = start_build(user)
    service, spec = builds.service, builds.service.spec
    updates = (
        replace(spec, task=replace(spec.task, force_update=1)),
        replace(spec, mode=replace(spec.mode, max_concurrent=2, total_completions=2)),
        replace(spec, annotations=annotate(service.name)),
    )
    for new in updates:
        update = control.UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=new)
        with pytest.raises(PermissionDenied):
            builds.request(user, control.UPDATE_SERVICE, update)
    copy = replace(spec, annotations=replace(spec.annotations, name="site_copy"))
    with pytest.raises((PermissionDenied, InvalidArgument)):
        builds.request(user, control.CREATE_SERVICE, control.CreateServiceRequest(spec=copy))
    assert builds.service == service


def test_operator_cannot_remove_task_or_network_of_build() -> None:
    builds = Builds(*list_objects(start_build(ADMIN).state))
    (network,) = builds.state.networks.values()
    for each in (builds.state.tasks[builds.service.id], network):
        with pytest.raises(PermissionDenied):
            PermissionCheck(OPERATOR, builds.state).check_change(each, None)


def test_operator_cannot_mount_build_cache_or_remove_trusted_build() -> None:
    builds = start_build(ADMIN, is_trusted=True)
    spec = replace(builds.service.spec, annotations=annotate("site_reader"))
    with pytest.raises(PermissionDenied, match="driver options"):
        builds.request(OPERATOR, control.CREATE_SERVICE, control.CreateServiceRequest(spec=spec))
    with pytest.raises(PermissionDenied):
        builds.request(OPERATOR, control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=builds.service.id))


@pytest.mark.parametrize(
    ("is_trusted", "is_confined", "stack"), [(False, False, "site"), (True, True, "site"), (True, False, "")]
)
def test_only_trusted_unconfined_build_uses_cluster_store(is_trusted: bool, is_confined: bool, stack: str) -> None:
    ((_, claim),) = list_builds(start_build(ADMIN, is_trusted=is_trusted, is_confined=is_confined).state)
    assert (claim.is_trusted, claim.image_stack) == (is_trusted, stack)


def test_leader_stores_image_with_permissions_and_stack_of_its_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    builds, request = start_build(SITE_OPERATOR), messages.StoreImageRequest(ticket="t", image_id=f"sha256:{'0' * 64}")
    monkeypatch.setattr(task_status, "describe_build", lambda *_: messages.BuildStatus(task_id="task"))
    builds.runner.run.side_effect = RunnerStopped("killed"), DEFAULT

    async def store() -> None:
        async with TaskOwner("builds") as builds.coordinator._tasks:
            assert (await builds.send(OPERATOR, messages.STORE_BUILD_IMAGE, request)).interruption
            for expected in messages.StoredImage(), messages.StoredImage(digest="stored"):
                assert await builds.send(SITE_OPERATOR, messages.STORE_BUILD_IMAGE, request) == expected

    run_async(store())
    call = builds.runner.run.call_args
    assert (call.kwargs["user_key"], call.args[1].stack) == (SITE_OPERATOR.public_key, "site")


def test_operator_can_remove_build_of_own_stack_only() -> None:
    builds = Builds(*list_objects(start_build(OPERATOR, stack="prod").state))
    for user in (SITE_OPERATOR, VIEWER):
        with pytest.raises((NotFound, PermissionDenied)):
            builds.request(user, control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=builds.service.id))
    builds = Builds(*list_objects(start_build(ADMIN).state))
    resources = set(builds.state.resources)
    builds.request(SITE_OPERATOR, control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=builds.service.id))
    assert not builds.state.services
    assert set(builds.state.resources) == resources, "the operator must not get a grant to create the service again"


def test_build_is_separated_from_other_nodes() -> None:
    builds = Builds(replace(create_build_node("n2"), status=NodeStatus(addr="10.77.0.2")))
    builds.start(SITE_OPERATOR)
    task = builds.service.spec.task
    assert task.driver_options[NODES_OPTION].split() == ["10.77.0.2"]
    assert (task.container.isolation, task.placement.constraints) == ("confined", ("node.id==n1",))
