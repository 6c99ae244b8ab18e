"""Tests that a credential for one stack can't access anything outside it, through any method, HTTP route, or dashboard
route.

A node runs the stacks ``prod`` and ``site``. Everything outside ``site`` has a marker in its names, labels, values, and
logs, which must never reach a user who is limited to ``site``.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from msgspec import Struct
from msgspec.structs import replace

from swarmbus import BlockingClient, Client
from swarmbus.client.credential import Credential, save_credential
from swarmbus.features.alerts import messages as alerts
from swarmbus.features.applications.cluster_builds import messages as builds
from swarmbus.features.applications.core import follow_messages as follows
from swarmbus.features.databases import messages as databases
from swarmbus.features.databases.core.definitions import build_instance
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.recovery import messages as recovery
from swarmbus.features.volume_backups import policies
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.gateway.core.authorization.stack_permissions import RULES
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import (
    backup,
    control,
    diagnosis,
    extensions,
    host_usage,
    idempotency,
    identity,
    images,
    issues,
    leases,
    logs,
    metrics_history,
    networks,
    node_storage,
    permitted_actions,
    quotas,
    rebalance,
    registry_logins,
    releases,
    routes,
    secrets_configs,
    sign_ins,
    task_reports,
    volumes,
)
from swarmbus.kit.messages import exec as commands
from swarmbus.kit.messages import stored_operations as operations
from swarmbus.kit.messages.apps import LIST_APPS, UPDATE_APP, ListAppsRequest, UpdateAppRequest
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT, CheckDeploymentRequest
from swarmbus.kit.messages.method import Call, Empty
from swarmbus.kit.messages.registry import BY_NAME
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.quotas import Quota, QuotaLimits
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.security.secret_fingerprints import compute_fingerprint, with_fingerprint
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    FileTarget,
    Mount,
    NetworkSpec,
    NodeSpec,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.web.shell.context import HandlerContext, ListenerKind
from swarmbus.web.shell.server import make_app
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.running import run_async
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.ci
MARK = "zanzibar"
LOG_SCRIPT = f"import signal; print('{MARK} is written', flush=True); signal.pause()"


def labeled(stack: str, name: str) -> Annotations:
    return Annotations(name=f"{stack}_{name}", labels={STACK_LABEL: stack, "note": MARK if stack == "prod" else "mine"})


class Outside(Struct, frozen=True, kw_only=True):
    """The objects outside the user's stack, by object type."""

    objects: dict[str, Object]

    def refs(self, kind: str) -> tuple[Any, ...]:
        obj = self.objects[kind]
        name = getattr(obj, "name", "")
        return (obj.id, name, obj.id[:8], f"{name}.1") if kind == "service" else (obj.id, name, obj.id[:8])

    @property
    def ids(self) -> frozenset[str]:
        return frozenset(each.id for kind, each in self.objects.items() if kind != "node")


class StackCluster(Struct, frozen=True, kw_only=True):
    node: SwarmNode
    http: str
    outside: Outside
    credentials: dict[UserRole, Path]
    tokens: dict[UserRole, str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StackCluster]:
    directory = tmp_path_factory.mktemp("stacks")
    with Swarm(directory) as swarm:
        address = free_remote_api()
        node = swarm.start("n1", "--listen-http", address)
        with node.client() as admin:
            outside = build(admin)
            users = {
                role: admin.users.create(f"ci-{role}", role, ttl_s=6000, stacks=["site"])
                for role in (UserRole.OPERATOR, UserRole.VIEWER)
            }
        credentials = {role: directory / role for role in users}
        for role, credential in users.items():
            save_credential(cast("Credential", credential), credentials[role])
        tokens = {role: credential.token for role, credential in users.items()}
        yield StackCluster(node=node, http=address, outside=outside, credentials=credentials, tokens=tokens)


def build(admin: BlockingClient) -> Outside:
    """Deploy both stacks."""
    found: dict[str, Object] = {}
    for stack in ("site", "prod"):
        marker = MARK if stack == "prod" else "own"
        secret = admin.secrets.create(SecretSpec(annotations=labeled(stack, f"{marker}_key"), data=marker.encode()))
        config = admin.configs.create(ConfigSpec(annotations=labeled(stack, f"{marker}_file"), data=marker.encode()))
        network = admin.networks.create(NetworkSpec(annotations=labeled(stack, f"{marker}_net")))
        container = ContainerSpec(
            command=(sys.executable, "-c", LOG_SCRIPT.replace(MARK, marker)),
            env=(f"WORD={marker}",),
            labels={"word": marker},
            mounts=(Mount(type=MountType.VOLUME, source=f"{stack}_{marker}_data", target="/data"),),
            secrets=(SecretReference(secret_id=secret.id, secret_name=secret.name, target=FileTarget(name="key")),),
            configs=(ConfigReference(config_id=config.id, config_name=config.name, target=FileTarget(name="file")),),
        )
        service = admin.services.create(
            ServiceSpec(
                annotations=labeled(stack, f"{marker}_db"),
                task=TaskSpec(driver="process" if stack == "prod" else "fake", container=container),
            )
        )
        found = {"service": service, "secret": secret, "config": config, "network": network}
    wait_until(
        lambda: (
            all(task.status.state is TaskState.RUNNING for task in admin.tasks.list()) and len(admin.tasks.list()) == 2
        ),
        "both stacks run",
    )
    extension = admin.extensions.create(ExtensionSpec(annotations=Annotations(name=f"{MARK}-kind")))
    resource = admin.resources.create(
        ResourceSpec(annotations=Annotations(name=f"{MARK}-thing"), kind=f"{MARK}-kind", payload=MARK.encode())
    )
    for stack in ("prod*", f"{MARK}-*"):
        admin.quotas.set(stack, QuotaLimits(secrets=1))
    (node,) = admin.nodes.list()
    admin.nodes.update(node.id, lambda spec: replace(spec, annotations=Annotations(labels={"place": MARK})))
    task = next(each for each in admin.tasks.list() if each.service_id == service.id)
    wait_until(
        lambda: any(MARK in each.volume.name for each in admin.volumes.list_local()), "the node has reported the volume"
    )
    local = next(each.volume for each in admin.volumes.list_local() if MARK in each.volume.name)
    return Outside(
        objects={**found, "task": task, "node": node, "extension": extension, "resource": resource, "volume": local}
    )


# -- every method


def own_spec(**changes: Any) -> ServiceSpec:
    return replace(ServiceSpec(annotations=labeled("site", "new"), task=TaskSpec(driver="fake")), **changes)


def get(kind: str) -> Callable[[Outside], list[Any]]:
    return lambda outside: [control.GetRequest(ref=ref) for ref in outside.refs(kind)]


def listed(outside: Outside) -> list[Any]:
    ids = control.Filters(service_ids=(outside.objects["service"].id,))  # type: ignore[arg-type]
    return [
        control.ListRequest(),
        control.ListRequest(stale=True, bare=True),
        control.ListRequest(filters=ids),
        control.ListRequest(most=1),
        control.ListRequest(filters=control.Filters(labels={STACK_LABEL: "prod"})),
        control.ListRequest(filters=control.Filters(name_prefixes=("prod_",), archived=True)),
    ]


def version(outside: Outside, kind: str) -> int:
    return outside.objects[kind].meta.version


def about(kind: str, make: Callable[[Any, Outside], Any]) -> Callable[[Outside], list[Any]]:
    return lambda outside: [make(ref, outside) for ref in outside.refs(kind)]


def new(request: type[Any], spec: Callable[..., Any], **more: Any) -> Callable[[Outside], list[Any]]:
    """Build requests that create objects outside the stack: in no stack, in another stack, and in the user's stack with
    another's name.
    """
    variants = (Annotations(name="new"), labeled("prod", "new"), replace(labeled("site", "new"), name="prod_new"))
    return lambda outside: [request(spec=spec(annotations=each, **more)) for each in variants]


def update_service(ref: Any, outside: Outside) -> control.UpdateServiceRequest:
    return control.UpdateServiceRequest(service_id=ref, version=version(outside, "service"), spec=own_spec())


SECRET, CONFIG = {"data": b"x"}, {"data": b"x"}
REQUESTS: dict[str, Callable[[Outside], list[Any]]] = {
    control.GET_CLUSTER.name: lambda _: [control.GetRequest(ref="")],
    control.UPDATE_CLUSTER.name: lambda _: [control.UpdateClusterRequest(version=1, spec=ClusterSpec())],
    control.LIST_NODES.name: listed,
    control.GET_NODE.name: get("node"),
    node_storage.MEASURE_NODE.name: about("node", lambda ref, _: node_storage.NodeStorageRequest(ref=ref)),
    node_storage.PRUNE_NODE.name: about("node", lambda ref, _: node_storage.NodeStorageRequest(ref=ref)),
    control.UPDATE_NODE.name: about(
        "node", lambda ref, o: control.UpdateNodeRequest(node_id=ref, version=version(o, "node"), spec=NodeSpec())
    ),
    control.REMOVE_NODE.name: about("node", lambda ref, o: control.RemoveNodeRequest(node_id=ref, force=True)),
    control.LIST_SERVICES.name: listed,
    control.GET_SERVICE.name: get("service"),
    leases.GET_LEASE.name: get("service"),
    control.CREATE_SERVICE.name: new(control.CreateServiceRequest, ServiceSpec, task=TaskSpec(driver="fake")),
    control.UPDATE_SERVICE.name: lambda outside: [
        *about("service", update_service)(outside),
        *about("service", lambda r, o: replace(update_service(r, o), spec=None, rollback=True))(outside),
        *about("service", lambda r, o: replace(update_service(r, o), spec=None, pause=True))(outside),
        *about("service", lambda r, o: replace(update_service(r, o), spec=o.objects["service"].spec))(outside),  # type: ignore[union-attr]
    ],
    control.REMOVE_SERVICE.name: about("service", lambda ref, o: control.RemoveServiceRequest(service_id=ref)),
    control.SERVICE_STATUSES.name: lambda outside: [
        control.StatusesRequest(),
        *about("service", lambda ref, o: control.StatusesRequest(service_ids=(ref,)))(outside),
    ],
    control.LIST_TASKS.name: listed,
    control.COUNT_TASKS.name: lambda _: [control.CountTasksRequest()],
    control.GET_TASK.name: lambda outside: [*get("task")(outside), *get("service")(outside)],
    control.REMOVE_TASK.name: about("task", lambda ref, o: control.RemoveTaskRequest(task_id=ref)),
    control.WATCH.name: lambda outside: [
        control.WatchObjects(since=1.0, follow=False, with_old=True),
        control.WatchObjects(version=1, follow=False, tables=tuple(TABLES)),
        control.WatchObjects(since=1.0, follow=False, tables=("task",), ids=tuple(outside.ids)),
        control.WatchObjects(since=1.0, follow=False, service_ids=(outside.objects["service"].id,)),  # type: ignore[arg-type]
    ],
    control.VERSION.name: lambda _: [Empty()],
    control.WHOAMI.name: lambda _: [Empty()],
    secrets_configs.LIST_SECRETS.name: listed,
    secrets_configs.GET_SECRET.name: get("secret"),
    secrets_configs.CREATE_SECRET.name: new(secrets_configs.CreateSecretRequest, SecretSpec, **SECRET),
    secrets_configs.UPDATE_SECRET.name: about(
        "secret",
        lambda ref, o: secrets_configs.UpdateSecretRequest(
            secret_id=ref, version=version(o, "secret"), spec=SecretSpec(annotations=labeled("site", "x"))
        ),
    ),
    secrets_configs.REMOVE_SECRET.name: about(
        "secret", lambda ref, o: secrets_configs.RemoveSecretRequest(secret_id=ref)
    ),
    secrets_configs.ROTATE_SECRET.name: about(
        "secret", lambda ref, o: secrets_configs.RotateSecretRequest(secret_id=ref, data=b"other")
    ),
    secrets_configs.LIST_CONFIGS.name: listed,
    secrets_configs.GET_CONFIG.name: get("config"),
    secrets_configs.CREATE_CONFIG.name: new(secrets_configs.CreateConfigRequest, ConfigSpec, **CONFIG),
    secrets_configs.UPDATE_CONFIG.name: about(
        "config",
        lambda ref, o: secrets_configs.UpdateConfigRequest(
            config_id=ref, version=version(o, "config"), spec=ConfigSpec(annotations=labeled("site", "x"))
        ),
    ),
    secrets_configs.REMOVE_CONFIG.name: about(
        "config", lambda ref, o: secrets_configs.RemoveConfigRequest(config_id=ref)
    ),
    secrets_configs.ROTATE_CONFIG.name: about(
        "config", lambda ref, o: secrets_configs.RotateConfigRequest(config_id=ref, data=b"other")
    ),
    networks.LIST_NETWORKS.name: listed,
    networks.GET_NETWORK.name: get("network"),
    networks.CREATE_NETWORK.name: new(networks.CreateNetworkRequest, NetworkSpec),
    networks.REMOVE_NETWORK.name: about("network", lambda ref, o: networks.RemoveNetworkRequest(network_id=ref)),
    volumes.LIST_VOLUMES.name: listed,
    volumes.GET_VOLUME.name: get("volume"),
    volumes.CREATE_VOLUME.name: new(volumes.CreateVolumeRequest, VolumeSpec, driver=DriverConfig(name="x")),
    volumes.UPDATE_VOLUME.name: about(
        "volume",
        lambda ref, o: volumes.UpdateVolumeRequest(
            volume_id=ref,
            version=1,
            spec=VolumeSpec(annotations=Annotations(name="x"), driver=DriverConfig(name="x")),
        ),
    ),
    volumes.REMOVE_VOLUME.name: about("volume", lambda ref, o: volumes.RemoveVolumeRequest(volume_id=ref, force=True)),
    volumes.LIST_LOCAL_VOLUMES.name: listed,
    volumes.KEEP_VOLUME.name: about(
        "volume", lambda ref, o: volumes.KeepVolumeRequest(name=ref, node=o.objects["node"].id, force=True)
    ),
    volumes.PLAN_VOLUME_MOVE.name: about(
        "volume", lambda ref, o: volumes.VolumeMoveRequest(volume=VolumeKey(engine="", name=ref))
    ),
    volumes.REMOVE_LOCAL_VOLUME.name: about(
        "volume", lambda ref, o: volumes.RemoveLocalVolumeRequest(name=ref, node=o.objects["node"].id, force=True)
    ),
    volumes.VOLUME_NOTICES.name: lambda outside: [
        volumes.VolumeNoticesRequest(specs=(outside.objects["service"].spec,)),  # type: ignore[union-attr]
        volumes.VolumeNoticesRequest(specs=(own_spec(task=outside.objects["service"].spec.task),)),  # type: ignore[union-attr]
    ],
    volumes.VOLUME_PROBLEMS.name: lambda _: [volumes.VolumeProblemsRequest()],
    extensions.LIST_EXTENSIONS.name: listed,
    extensions.GET_EXTENSION.name: get("extension"),
    extensions.CREATE_EXTENSION.name: new(extensions.CreateExtensionRequest, ExtensionSpec),
    extensions.REMOVE_EXTENSION.name: about(
        "extension", lambda ref, o: extensions.RemoveExtensionRequest(extension_id=ref)
    ),
    extensions.LIST_RESOURCES.name: listed,
    extensions.GET_RESOURCE.name: get("resource"),
    extensions.CREATE_RESOURCE.name: new(extensions.CreateResourceRequest, ResourceSpec, kind="swarmbus-user"),
    extensions.UPDATE_RESOURCE.name: about(
        "resource",
        lambda ref, o: extensions.UpdateResourceRequest(
            resource_id=ref,
            version=version(o, "resource"),
            spec=o.objects["resource"].spec,  # type: ignore[union-attr]
        ),
    ),
    extensions.REMOVE_RESOURCE.name: about(
        "resource", lambda ref, o: extensions.RemoveResourceRequest(resource_id=ref)
    ),
    diagnosis.HISTORY.name: lambda outside: [
        diagnosis.HistoryRequest(ref=ref, related=True) for kind in outside.objects for ref in outside.refs(kind)
    ],
    diagnosis.WHY.name: lambda outside: [
        diagnosis.WhyRequest(ref=ref) for kind in ("service", "task", "node") for ref in outside.refs(kind)
    ],
    host_usage.NODE_USAGE.name: lambda _: [host_usage.NodeUsageRequest()],
    metrics_history.METRICS.name: lambda outside: [
        metrics_history.MetricsRequest(),
        *(metrics_history.MetricsRequest(services=(ref,)) for ref in outside.refs("service")),
    ],
    task_reports.TASK_REPORTS.name: lambda outside: [
        task_reports.TaskReportsRequest(),
        *(task_reports.TaskReportsRequest(services=(ref,)) for ref in outside.refs("service")),
    ],
    permitted_actions.LIST_PERMITTED_ACTIONS.name: lambda _: [Empty()],
    issues.LIST_ISSUES.name: lambda _: [issues.IssuesRequest()],
    logs.SUBSCRIBE.name: lambda outside: [
        *about("service", lambda r, o: logs.SubscribeLogs(selector=logs.LogSelector(service_ids=(r,))))(outside),
        *about("task", lambda r, o: logs.SubscribeLogs(selector=logs.LogSelector(task_ids=(r,))))(outside),
        *about("node", lambda r, o: logs.SubscribeLogs(selector=logs.LogSelector(node_ids=(r,))))(outside),
        logs.SubscribeLogs(selector=logs.LogSelector()),
        *(
            logs.SubscribeLogs(selector=logs.LogSelector(include_removed=True, removed_refs=(ref,), stacks=("*",)))
            for ref in (*outside.refs("service"), outside.objects["task"].id)
        ),
    ],
    commands.OPEN.name: lambda outside: [
        commands.OpenExec(task_id=ref, act=act)
        for ref in (*outside.refs("task"), *outside.refs("service"))
        for act in (
            commands.Measure(),
            commands.RunCommand(argv=("env",)),
            commands.ReadFiles(path="/"),
            commands.Attach(),
            commands.WriteFiles(path="/"),
            commands.ForwardPort(port=""),
        )
    ],
    commands.INPUT.name: lambda _: [commands.ExecInput(conversation_id="x", sequence=1, data=b"x")],  # type: ignore[arg-type]
    rebalance.REBALANCE.name: lambda outside: [
        rebalance.RebalanceRequest(),
        rebalance.RebalanceRequest(plan=False),
        *about("service", lambda ref, o: rebalance.RebalanceRequest(services=(ref,), plan=False))(outside),
    ],
    idempotency.OUTCOME.name: lambda _: [
        idempotency.OutcomeRequest(order_id=idempotency.OrderId(client="x", sequence=1), within_s=1)
    ],
    images.OPEN_STACK_STORE.name: lambda _: [],  # has no arguments; see test_operator_deployments.py
    images.RESOLVE.name: lambda _: [],  # queries a registry, which has no cluster data
    sign_ins.CREATE_LINK.name: lambda _: [sign_ins.CreateLinkRequest(user="admin")],
    sign_ins.REDEEM_LINK.name: lambda _: [sign_ins.RedeemLinkRequest(code="unknown")],
    sign_ins.LIST_SESSIONS.name: lambda _: [sign_ins.ListSessionsRequest(), sign_ins.ListSessionsRequest(user="admin")],
    sign_ins.REVOKE_SESSIONS.name: lambda _: [sign_ins.RevokeSessionsRequest(user="admin")],
    registry_logins.LIST_LOGINS.name: lambda _: [registry_logins.ListLoginsRequest()],
    **{
        method.name: lambda _, method=method: [method.request(registry="127.0.0.1:1", stack=x) for x in ("", "prod")]
        for method in (registry_logins.CHECK_LOGIN, registry_logins.SET_LOGIN, registry_logins.REMOVE_LOGIN)
    },
    routes.STATUS.name: lambda _: [Empty()],
    backup.BACKUP.name: lambda _: [backup.BackupRequest()],
    backup.RESTORE.name: lambda _: [backup.RestoreRequest(objects=())],
    quotas.LIST_QUOTAS.name: lambda _: [quotas.ListQuotasRequest()],
    quotas.CHECK_QUOTAS.name: lambda outside: [
        quotas.CheckQuotasRequest(stack=stack, services=(quotas.PlannedService(name=ref),), new_secrets=1)
        for stack in ("site", "prod")
        for ref in outside.refs("service")
    ],
    CHECK_DEPLOYMENT.name: lambda outside: [
        CheckDeploymentRequest(stack=stack, services=(quotas.PlannedService(name=ref),))
        for stack in ("site", "prod")
        for ref in outside.refs("service")
    ],
    LIST_APPS.name: lambda _: [ListAppsRequest(name=each) for each in ("", "prod")],
    UPDATE_APP.name: lambda _: [UpdateAppRequest(stack="prod", change=AppChange.of_variables({"A": "1"}))],
    releases.LIST_RELEASES.name: lambda _: [releases.ListReleasesRequest(stack=each) for each in ("site", "prod")],
    releases.GET_RELEASE.name: lambda _: [releases.ReleaseRequest(stack="prod", number=1)],
    releases.FOLLOW_RELEASE.name: lambda _: [releases.FollowReleaseRequest(stack="prod", number=1)],
    releases.START_RELEASE.name: lambda _: [releases.StartReleaseRequest(plan=ReleasePlan(stack="prod"))],
    releases.SAVE_BUILD.name: lambda _: [releases.SaveBuildRequest(stack="prod", record=BuildRecord())],
    releases.LIST_BUILDS.name: lambda _: [releases.ListBuildsRequest(stack="prod", digests=("",))],
    releases.REPORT_REJECTION.name: lambda _: [releases.ReportRejectionRequest(stack="prod")],
    follows.FOLLOW_BRANCH.name: lambda _: [follows.FollowRequest(stack="prod", url="http://127.0.0.1/prod.git")],
    follows.UNFOLLOW_BRANCH.name: lambda _: [follows.UnfollowRequest(stack="prod")],
    follows.LIST_FOLLOWS.name: lambda _: [follows.ListFollowsRequest()],
    follows.RETRY_BRANCH.name: lambda _: [follows.RetryFollowRequest(stack="prod")],
    follows.REPORT_FOLLOWER.name: lambda _: [follows.FollowerReport(stack="prod", task_id="task")],
    builds.START_BUILD.name: lambda _: [builds.StartBuildRequest(ticket="t", needs=builds.BuildNeeds(stack="prod"))],
    builds.FINISH_BUILD.name: lambda _: [builds.FinishBuildRequest(ticket="t")],
    builds.STORE_BUILD_IMAGE.name: lambda _: [builds.StoreImageRequest(ticket="t", image_id=f"sha256:{'0' * 64}")],
    operations.LIST_OPERATIONS.name: lambda _: [operations.ListOperationsRequest()],
    operations.START_OPERATION.name: lambda _: [operations.StartOperationRequest(kind="volume.test-restore")],
    operations.FOLLOW_OPERATION.name: lambda _: [operations.FollowOperationRequest(ref="prod")],
    operations.CANCEL_OPERATION.name: lambda _: [operations.CancelOperationRequest(ref="prod")],
    operations.REPORT_OPERATION.name: lambda _: [
        operations.ReportOperationRequest(kind="x", scope=OperationScope(title="x", subjects=("prod",)))
    ],
    quotas.SET_QUOTA.name: lambda _: [quotas.SetQuotaRequest(quota=Quota(stack="site", limits=QuotaLimits(tasks=1)))],
    quotas.REMOVE_QUOTA.name: lambda _: [quotas.RemoveQuotaRequest(stack="prod*")],
    recovery.GET_REPORT.name: lambda _: [recovery.ReportRequest()],
    recovery.READ_KIT_SECRETS.name: lambda _: [recovery.KitSecretsRequest()],
    databases.LIST_DATABASES.name: lambda _: [databases.ListDatabasesRequest(name=name) for name in ("", "prod_db")],
    databases.UPDATE_DATABASE.name: lambda _: [
        databases.UpdateDatabaseRequest(
            database=Database(
                name="prod_db",
                stack="prod",
                engine=Engine.VALKEY,
                instance=build_instance("prod_db", Engine.VALKEY, 9, "0a"),
                port=30600,
            )
        )
    ],
    policies.LIST_POLICIES.name: lambda _: [Empty()],
    policies.UPDATE_POLICY.name: lambda _: [
        policies.UpdatePolicyRequest(
            name="site_backup", policy=policies.BackupPolicy(copy=VolumeCopy(name="prod_data"), repository="data")
        )
    ],
    alerts.TRY.name: lambda _: [alerts.TryAlertRequest(name="x")],
    identity.UNLOCK_KEY.name: lambda _: [identity.UnlockKeyRequest()],
}
TABLES = ("node", "service", "task", "cluster", "secret", "config", "network", "volume", "extension", "resource", "spec", "local_volume")  # fmt: skip


def test_permission_tests_cover_every_api_method() -> None:
    assert set(REQUESTS) == set(MINIMUM_ROLE), (
        "add requests for each new method that target objects outside the user's stacks"
    )


@pytest.mark.parametrize("role", [UserRole.OPERATOR, UserRole.VIEWER])
def test_stack_scoped_user_cannot_read_or_change_other_stacks_through_any_api_method(
    cluster: StackCluster, role: UserRole
) -> None:
    before = state_of(cluster)
    assert leaks_to(cluster.credentials[role], cluster.outside) == {}
    assert state_of(cluster) == before


def test_leak_check_detects_other_stacks_when_user_is_unrestricted(cluster: StackCluster, tmp_path: Path) -> None:
    """This control test shows that a leak to other users would be detected."""
    with cluster.node.client() as admin:
        save_credential(cast("Credential", admin.users.create("free", UserRole.VIEWER, ttl_s=600)), tmp_path / "free")
    leaking_methods = {name.partition(" ")[0] for name in leaks_to(tmp_path / "free", cluster.outside)}
    assert len(leaking_methods) > 20


def leaks_to(credential: Path, outside: Outside) -> dict[str, str]:
    """Return the requests whose responses reveal something outside the user's stack."""

    async def scenario() -> dict[str, str]:
        leaks = {}
        async with Client(credential) as user:
            for name, make in REQUESTS.items():
                for request in make(outside):
                    response = await call_method(user, name, request)
                    if found := leaked(outside, response, repr(request)):
                        leaks[f"{name} {request!r}"] = f"{found} in {response[:2000]}"
                    elif RULES[name] is None and not response.startswith("PermissionDenied"):
                        leaks[name] = "a method for the whole cluster is allowed"
        return leaks

    return run_async(scenario(), timeout_s=120.0)


async def call_method(user: Client, name: str, request: Any) -> str:
    """Return a method's response or error as text."""
    method = BY_NAME[name]
    connection = user._connection
    try:
        if isinstance(method, Call):
            return repr(await connection.call(method, request))
        response = []
        with suppress(TimeoutError):
            async with asyncio.timeout(scaled(5.0)), connection.stream(method, request) as items:  # type: ignore[arg-type]
                response = [repr(item) async for item in items]
        return "\n".join(response)
    except SwarmError as error:
        return f"{type(error).__name__}: {error} {error.details}"


def leaked(outside: Outside, response: str, request: str) -> list[str]:
    """Return the markers and IDs in a response that weren't already in the request."""
    for marker in sorted(re.findall(r"[\w.-]{8,}", request), key=len, reverse=True):
        response = response.replace(marker, "")
    return [marker for marker in (MARK, *outside.ids) if marker in response]


def state_of(cluster: StackCluster) -> object:
    """Return all state outside the stack, as an admin sees it."""
    with cluster.node.client() as admin:
        objects = [
            *admin.services.list(), *admin.secrets.list(), *admin.configs.list(), *admin.networks.list(),
            *admin.extensions.list(), *admin.resources.list(), *admin.nodes.list(),
        ]  # fmt: skip
        own = ("swarmbus-user", f"'{STACK_LABEL}': 'site'")
        specs = {each.id: each.spec for each in objects if not any(marker in repr(each.spec) for marker in own)}
        tasks = [(task.id, task.desired_state) for task in admin.tasks.list() if task.service_id in specs]
        volume_names = [entry.volume.name for entry in admin.volumes.list_local() if MARK in entry.volume.name]
        return specs, tasks, volume_names, admin.clusters.get().spec


def test_objects_in_other_stacks_are_indistinguishable_from_missing(cluster: StackCluster) -> None:
    hidden = cluster.outside.objects.keys() - {"node", "volume"}  # the ID of a local volume starts with its node's ID
    refs = {ref for kind in hidden for ref in cluster.outside.refs(kind) if ref}
    methods = [(diagnosis.HISTORY, diagnosis.HistoryRequest), (diagnosis.WHY, diagnosis.WhyRequest)]
    methods += [
        (each, control.GetRequest) for each in (control.GET_SERVICE, control.GET_TASK, secrets_configs.GET_SECRET)
    ]  # type: ignore[misc]

    async def scenario() -> None:
        async with Client(cluster.credentials[UserRole.OPERATOR]) as user:
            for method, request in methods:
                nowhere = (await call_method(user, method.name, request(ref="nowhere"))).replace("nowhere", "")
                assert "NotFound" in nowhere
                for ref in refs:
                    assert (await call_method(user, method.name, request(ref=ref))).replace(ref, "") == nowhere

    run_async(scenario(), timeout_s=60.0)


def test_user_has_full_access_to_own_stack(cluster: StackCluster) -> None:
    with BlockingClient(cluster.credentials[UserRole.OPERATOR]) as user:
        assert [each.name for each in user.services.list()] == ["site_own_db"]
        assert [each.name for each in user.secrets.list()] == ["site_own_key"]
        assert [each.name for each in user.configs.list()] == ["site_own_file"]
        assert {each.name for each in user.networks.list()} == {"site_own_net", "ingress"}
        (task,) = user.tasks.list()
        assert user.tasks.get("site_own_db.1").task.id == task.id == user.tasks.get(task.id[:10]).task.id
        assert user.history("site_own_db", related=True).steps
        changes = user.watch(since=1.0, follow=False)
        assert {"site_own_db", "site_own_key"} <= {getattr(change.object, "name", "") for change in changes}
        scaled = user.services.update("site_own_db", lambda spec: replace(spec, rebalance=not spec.rebalance))
        assert scaled.spec.rebalance


# -- every HTTP route


def routes_of() -> list[tuple[str, str]]:
    """Return the methods and paths that the web process serves."""
    unused = cast("Any", None)
    context = HandlerContext(
        client=Client("nowhere"), clock=SystemClock(), ids=unused, node=unused, state_dir=Path(), listener_kind=ListenerKind.LOOPBACK,
        containers=unused, unauthenticated=unused,
    )  # fmt: skip
    found = []
    for route in make_app(context).router.routes():
        path = "" if route.resource is None else route.resource.canonical
        if not path.startswith("/{api") and not path.startswith("/{rest"):
            found.append((route.method, path))
    return found


ROUTES = routes_of()
BODIES: dict[str, object] = {
    "/services/create": {"Name": "prod_new", "TaskTemplate": {"Runtime": "fake", "ContainerSpec": {}}},
    "/secrets/create": {"Name": "prod_new", "Data": "AAE="},
    "/configs/create": {"Name": "prod_new", "Data": "AAE="},
    "/networks/create": {"Name": "prod_new"},
    "/volumes/create": {"Name": "prod_new", "ClusterVolumeSpec": {}},
    "/ui/stack/plan": {"stack": "prod", "file": "services: {db: {image: x}}", "prune": True},
    "/ui/stack/deploy": {"stack": "prod", "file": "services: {db: {image: x}}", "prune": True, "replaces": True},
    "/ui/stack/plan-rollback": {"stack": "prod", "to": 1},
    "/ui/stack/rollback": {"stack": "prod", "to": 1, "follows": 1, "running": ""},
    "/ui/stack/rollback-options": {"stack": "prod"},
    "/ui/stack/plan-remove": {"stack": "prod"},
    "/ui/stack/remove": {"stack": "prod"},
    "/ui/volume/backup": {"volume": f"prod_{MARK}_data", "to": "/nowhere", "schedule": "@daily"},
    "/ui/people": {"name": "eve", "role": "admin", "days": 1},
}
VERB_BODIES: dict[str, dict[str, object]] = {
    "service": {verb: {"version": 1, "step": 0} for verb in ("promote", "promote-fully", "abort")},
    "apps": {
        "restart": {},
        "scale": {"process": f"{MARK}_db", "replicas": 0},
        "add-domain": {"host": "a.test"},
        "remove-domain": {"host": "a.test"},
        "maintenance": {"on": True},
        "promote": {"to": "site"},
        "share": {},
    },
    "databases": {
        "restore": {"name": "site_copy", "source": f"prod_{MARK}_db", "at": 1},
        "promote": {"name": "site_own_db", "replace": f"prod_{MARK}_db", "confirm": f"prod_{MARK}_db"},
    },
}


def test_permission_tests_discover_http_routes_of_web_server() -> None:
    assert len(ROUTES) > 50
    assert ("GET", "/ui/me") in ROUTES


@pytest.mark.parametrize("role", [UserRole.OPERATOR, pytest.param(UserRole.VIEWER, marks=pytest.mark.slow)])
def test_no_http_route_reveals_or_changes_other_stacks(cluster: StackCluster, role: UserRole) -> None:
    before = state_of(cluster)
    leaks, statuses = {}, {}
    for method, path in ROUTES:
        for request_path, body in requests_for(method, path, cluster.outside):
            status, response = fetch(cluster, method, request_path, body, cluster.tokens[role])
            statuses.setdefault((method, path), set()).add(status)
            if found := leaked(cluster.outside, response, f"{request_path} {body}"):
                leaks[f"{method} {request_path}"] = f"{status}: {found} in {response[:2000]}"
            assert status != 500, (method, request_path, response)
            assert "{verb}" not in path or (status >= 400 and "page not found" not in response), (
                request_path,
                response,
            )
    assert leaks == {}
    assert state_of(cluster) == before
    assert statuses["GET", "/services"] == statuses["GET", "/ui/me"] == {200}
    assert statuses["DELETE", "/services/{ref}"] <= {403, 404}


def requests_for(method: str, path: str, outside: Outside) -> Iterator[tuple[str, object]]:
    """Yield a route's paths with each outside object substituted, along with bodies that would change it."""
    since = f"?since=1&until={int(time.time())}" if path == "/events" else ""
    query = "?service=" if path == "/ui/logs" else ""
    if "{noun}" in path:
        for kind in ("secret", "config"):
            yield from requests_for(method, path.replace("{noun}", kind), outside)
        return
    if "{verb}" in path:
        for verb, body in VERB_BODIES[path.split("/")[2]].items():
            yield path.format(verb=verb, app="prod", ref=outside.objects["service"].id), body
        return
    if "{app}" in path or path.startswith("/ui/releases/"):
        yield path.format(app="prod", ref="prod", number=1), None if method == "GET" else {}
        return
    if path == "/ui/shell":
        yield from ((path, {"task": ref}) for ref in (*outside.refs("task"), *outside.refs("service")))
        return
    if "{" not in path and not query:
        yield f"{path}{since}", BODIES.get(path, {}) if method != "GET" else None
        return
    for kind in outside.objects:
        obj = outside.objects[kind]
        body = {
            "Name": getattr(obj, "name", ""),
            "Spec": {},
            "Labels": {},
            "Role": "worker",
            "Availability": "drain",
            "data": "x",
        }
        for ref in outside.refs(kind):
            request_path = re.sub(r"\{[^}]*\}", ref, path) + (f"{query}{ref}" if query else "")
            wanted = "?stdout=1&stderr=1" if path.endswith("/logs") and not query else ""
            wanted = f"?version={obj.meta.version}" if method in {"POST", "PUT"} and not query else wanted
            yield f"{request_path}{wanted}", body if method in {"POST", "PUT"} else None


def fetch(cluster: StackCluster, method: str, path: str, body: object, token: str) -> tuple[int, str]:
    connection = HTTPConnection(cluster.http, timeout=scaled(30))
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    reply = connection.getresponse()
    # These streams never end. A short name, such as a node's, can be a prefix of the ID of the user's own service.
    is_endless = reply.getheader("Content-Type", "").startswith("text/event-stream")
    response = reply.fp.readline() if is_endless else reply.read()
    connection.close()
    return reply.status, f"{reply.reason} {dict(reply.getheaders())} {response.decode(errors='replace')}"


def test_operator_role_cannot_see_content_hash_of_system_secret(cluster: StackCluster) -> None:
    """The operator can still deploy a stack file that has the secret."""
    marks = {name: compute_fingerprint(b"weak", name.encode().ljust(16)) for name in ("smtp", "plain")}
    with cluster.node.client() as admin:
        for name, mark in marks.items():
            admin.secrets.create(with_fingerprint(SecretSpec(annotations=labeled("site", name), data=b"weak"), mark))
        admin.clusters.update("default", lambda old: replace(old, mail=replace(old.mail, password_secret="site_smtp")))
        unscoped = admin.users.create("fingerprints", UserRole.OPERATOR, ttl_s=600)
    everywhere = cluster.credentials[UserRole.OPERATOR].with_name("unscoped")
    save_credential(cast("Credential", unscoped), everywhere)

    async def read(credential: Path) -> list[bytes]:
        async with Client(credential) as client:
            connection = client._connection
            replies = [await client.secrets.list(), await client.secrets.list(stale=True)]
            replies.append([await client.secrets.get(f"site_{name}") for name in marks])
            replies.append(
                [
                    await connection.call(diagnosis.HISTORY, diagnosis.HistoryRequest(ref=f"site_{name}"))
                    for name in marks
                ]
            )
            return [msgspec.msgpack.encode(each) for each in replies]

    try:
        for credential in (cluster.credentials[UserRole.OPERATOR], everywhere):
            for reply in asyncio.run(read(credential)):
                assert marks["plain"].encode() in reply
                assert marks["smtp"].encode() not in reply
        file = "services: {fp: {image: x, x-driver: fake, deploy: {replicas: 0}}}\nsecrets: {smtp: {content: weak}}"
        status, text = fetch(
            cluster, "POST", "/ui/stack/deploy", {"stack": "site", "file": file, "replaces": True}, unscoped.token
        )
        assert (status, "only an admin can compare it" in text) == (200, True), text
    finally:
        with cluster.node.client() as admin:
            admin.clusters.update("default", lambda old: replace(old, mail=replace(old.mail, password_secret="")))
            for each in admin.services.list(control.Filters(names=("site_fp",))):
                admin.services.remove(each.id)
            for name in marks:
                admin.secrets.remove(f"site_{name}")


def test_reserved_names_and_labels_are_denied_through_docker_api_and_dashboard(cluster: StackCluster) -> None:
    """A denied label or name stops a deployment before its first write."""
    token, in_site = cluster.tokens[UserRole.OPERATOR], {STACK_LABEL: "site"}
    with cluster.node.client() as admin:
        key = admin.secrets.create(SecretSpec(annotations=labeled("site", "mail"), data=b"x"))
        admin.clusters.update("default", lambda old: replace(old, mail=replace(old.mail, password_secret=key.name)))
        admin.networks.create(
            NetworkSpec(annotations=Annotations(name="proxy", labels={"swarmbus.shared": "site,blog"}))
        )
        before = {each.id for each in (*admin.services.list(), *admin.configs.list())}

    def service(labels: dict[str, str], secrets: list[object], networks: list[object]) -> object:
        task = {"ContainerSpec": {"Image": "x", "Secrets": secrets}, "Networks": networks}
        return {"Name": "site_new", "Labels": {**in_site, **labels}, "TaskTemplate": task}

    def stack(keys: str) -> object:
        file = (
            f"services: {{a: {{image: x, x-driver: fake, configs: [c]}}, b: {{image: x, x-driver: fake, {keys}}}}}\n"
            "configs: {c: {content: x}}\nnetworks: {proxy: {external: true}}\n"
            "secrets: {mail: {external: true, name: site_mail}}"
        )
        return {"stack": "site", "file": file, "replaces": True}

    mounted = {"SecretID": key.id, "SecretName": key.name, "File": {"Name": "f", "UID": "0", "GID": "0", "Mode": 256}}
    label, secret, name = "reserved service label", "password for the mail server", "reserved on network proxy"
    try:
        for method, path, body, reason in (
            ("DELETE", f"/secrets/{key.id}", None, secret),
            ("POST", "/services/create", service({"swarmbus.drilled": "x"}, [], []), label),
            ("POST", "/services/create", service({}, [mounted], []), secret),
            ("POST", "/services/create", service({}, [], [{"Target": "proxy", "Aliases": ["blog_db"]}]), name),
            ("POST", "/ui/stack/deploy", stack("deploy: {labels: {swarmbus.drilled: x}}"), label),
            ("POST", "/ui/stack/deploy", stack("secrets: [mail]"), secret),
            ("POST", "/ui/stack/deploy", stack("networks: {proxy: {aliases: [blog_db]}}"), name),
        ):
            status, text = fetch(cluster, method, path, body, token)
            assert (status in {400, 403}, reason in text) == (True, True), (path, status, text)
        with cluster.node.client() as admin:
            assert {each.id for each in (*admin.services.list(), *admin.configs.list())} == before
    finally:
        with cluster.node.client() as admin:
            admin.clusters.update("default", lambda old: replace(old, mail=replace(old.mail, password_secret="")))
            admin.secrets.remove(key.id)
            admin.networks.remove("proxy")
