"""A control API for testing clients, with the real store state, a minimal task runner, and injectable faults.

It isn't the dispatcher: it validates with the model's rules and starts tasks in one step.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client.blocking import LoopThread
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.apps import list_apps, update_app
from swarmbus.dispatcher.core.control.filters import list_nodes
from swarmbus.dispatcher.core.control.networks import with_network_ids
from swarmbus.dispatcher.core.control.released_ports import track_released_ports
from swarmbus.dispatcher.core.control.task_list import count_tasks
from swarmbus.dispatcher.core.health.remedies import with_rollback_verdict
from swarmbus.dispatcher.core.permissions.permitted_actions import list_permitted_actions
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.features.applications.core import follow_messages as follows
from swarmbus.kit.bus.api import Bus, Context, Limits, Listener
from swarmbus.kit.bus.rpc import Table as Methods
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    Details,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.messages import (
    control,
    diagnosis,
    idempotency,
    identity,
    issues,
    logs,
    releases,
    sign_ins,
    task_reports,
)
from swarmbus.kit.messages import exec as commands
from swarmbus.kit.messages.apps import LIST_APPS, UPDATE_APP, UpdateAppRequest
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT, CheckDeploymentReply, CheckDeploymentRequest
from swarmbus.kit.messages.host_usage import NODE_USAGE, NodeUsageList
from swarmbus.kit.messages.images import RESOLVE, RegistryImage, ResolveImage
from swarmbus.kit.messages.method import USER, Call, Empty
from swarmbus.kit.messages.metrics_history import METRICS, MetricsReply, ServiceMetrics
from swarmbus.kit.messages.permitted_actions import LIST_PERMITTED_ACTIONS, PermittedActions
from swarmbus.kit.messages.quotas import CHECK_QUOTAS, CheckQuotasReply
from swarmbus.kit.messages.registry_logins import LIST_LOGINS, LoginList
from swarmbus.kit.messages.stored_operations import LIST_OPERATIONS, OperationList
from swarmbus.kit.model.ids import ClusterId, ExecId, NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    Cluster,
    Endpoint,
    JoinTokens,
    ManagerStatus,
    Node,
    NodeDescription,
    NodeStatus,
    Object,
    RootCa,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.port_protections import build_removal_error, list_removed_protections
from swarmbus.kit.model.security.users import UserRole, decode_user
from swarmbus.kit.model.specs import Global, Replicated
from swarmbus.kit.model.states import NodeState, Reachability, Role, TaskState
from swarmbus.kit.model.storage.app_directories import CHECK_COMMAND
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, StoredObjectChange, Transaction, build_remove_op, build_update_op, create
from swarmbus.kit.wire.chunking import join_parts
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.control_extensions import Extensions
from tests.support.fakes.control_networks import Networks
from tests.support.fakes.control_payloads import Payloads
from tests.support.fakes.control_volumes import Volumes

AT = 1_700_000_000.0


class ControlServer:
    """Serves every control method. Set its attributes to script its behavior."""

    check_reply = CheckDeploymentReply(exposed_volumes=())
    missing_image_reason = ""
    """The reason in the error for an image that ``registry`` lacks. Earlier releases give none."""
    local_digests: tuple[str, ...] | None = None
    """What that error reports about the manager's own copy of the image."""

    def __init__(self) -> None:
        self.state = StoreState()
        self.ids = SeededIds(7)
        self.runs_tasks = True
        """Whether to bring a service's tasks to RUNNING as soon as its spec changes."""
        self.calls: Counter[str] = Counter()
        self.stamps: Counter[bytes] = Counter()
        """The number of calls on behalf of each user, by token digest."""
        self._done: dict[idempotency.OrderId, int] = {}  # The state version that each applied write produced.
        self.fail_before: dict[str, deque[SwarmError]] = {}
        """Errors to return instead of running a call, by method name."""
        self.fail_after: dict[str, deque[SwarmError]] = {}
        """Errors to return after running a call."""
        self.before: dict[str, Callable[[], None]] = {}
        """Actions to run once before a call is served, by method name."""
        self.has_leader = True
        """Without a leader, only stale reads are served."""
        self.log_batches: list[logs.LogBatch] = []
        self.log_failure: SwarmError | None = None
        """The error that ends a log stream after its batches."""
        self.log_requests: list[logs.SubscribeLogs] = []
        self.task_filters: list[control.Filters] = []
        """The filters of each task list request."""
        self.findings: tuple[issues.Issue, ...] = ()
        """The findings that ``why`` returns."""
        self.issues: tuple[issues.Issue, ...] = ()
        self.metrics: tuple[ServiceMetrics, ...] = ()
        self.leader_issues: tuple[issues.Issue, ...] | None = ()
        """Issues that only the leader knows, which a stale read lacks. None if the leader is unavailable."""
        self.registry: dict[str, RegistryImage] | None = None
        """Images by name. None if no manager can resolve images."""
        self._unlock_keys = 1
        self._requests: dict[str, ServiceId] = {}
        self._sequence = 0
        self._history: list[tuple[int, tuple[StoredObjectChange, ...]]] = []
        self._newest: dict[str, bytes] = {}
        self._old: dict[tuple[int, str], bytes] = {}
        """The previous state of each changed object."""
        self._watchers: set[asyncio.Queue[tuple[int, tuple[StoredObjectChange, ...]] | None]] = set()
        self.node = NodeId(self.ids.new("node"))
        self.commit(
            create(
                Cluster(
                    id=ClusterId(self.ids.new("cluster")),
                    root_ca=RootCa(digest="d1g35t", join_tokens=JoinTokens(worker="SWMTKN-1-w", manager="SWMTKN-1-m")),
                )
            ),
            create(self._node(self.node, "alpha", Role.MANAGER)),
            create(self._node(NodeId(self.ids.new("node")), "beta", Role.WORKER)),
        )

    def _node(self, node_id: NodeId, hostname: str, role: Role) -> Node:
        return Node(
            id=node_id,
            description=NodeDescription(hostname=hostname, drivers=("process",)),
            status=NodeStatus(state=NodeState.READY, addr="127.0.0.1"),
            role=role,
            manager_status=ManagerStatus(leader=True, reachability=Reachability.REACHABLE)
            if role is Role.MANAGER
            else None,
        )

    def methods(self) -> Methods:
        """Return the method table for a listener."""
        table = Methods(trusted=True)
        self.register(table, control.GET_CLUSTER, self._get_cluster)
        self.register(table, control.UPDATE_CLUSTER, self._update_cluster)
        self.register(table, control.LIST_NODES, self._list_nodes)
        self.register(table, control.GET_NODE, self._get_node)
        self.register(table, control.UPDATE_NODE, self._update_node)
        self.register(table, control.REMOVE_NODE, self._remove_node)
        self.register(table, control.LIST_SERVICES, self._list_services)
        self.register(table, control.GET_SERVICE, self._get_service)
        self.register(table, control.CREATE_SERVICE, self._create_service)
        self.register(table, control.UPDATE_SERVICE, self._update_service)
        self.register(table, control.REMOVE_SERVICE, self._remove_service)
        self.register(table, control.SERVICE_STATUSES, self._statuses)
        self.register(table, control.LIST_TASKS, self._list_tasks)
        self.register(table, control.GET_TASK, self._get_task)
        self.register(table, control.REMOVE_TASK, self._remove_task)
        self.register(table, control.VERSION, self._version)
        self.register(table, control.WHOAMI, self._whoami)
        self.register(table, LIST_PERMITTED_ACTIONS, self._list_permitted_actions)
        self.register(table, sign_ins.LIST_SESSIONS, lambda *_: sign_ins.SessionList())
        self.register(
            table,
            idempotency.OUTCOME,
            lambda _, request: idempotency.OutcomeReply(
                is_done=request.order_id in self._done, version=self._done.get(request.order_id, 0)
            ),
        )
        self.register(table, diagnosis.WHY, self._why)
        self.register(table, issues.LIST_ISSUES, self._list_issues)
        self.register(table, METRICS, lambda context, request: MetricsReply(services=self.metrics))
        self.register(table, NODE_USAGE, lambda context, request: NodeUsageList())
        self.register(table, LIST_OPERATIONS, lambda context, request: OperationList())
        self.register(table, LIST_LOGINS, lambda context, request: LoginList())
        self.register(table, CHECK_QUOTAS, lambda context, request: CheckQuotasReply())
        self.register(table, CHECK_DEPLOYMENT, self._check_deployment)
        self.register(table, control.COUNT_TASKS, lambda context, request: join_parts(list(count_tasks(self.state))))
        self.register(table, RESOLVE, self._resolve_image)
        self.register(table, diagnosis.HISTORY, lambda context, request: diagnosis.HistoryReply())
        # Without START_RELEASE, a command runs its release itself, as in safe mode. So the history stays empty.
        self.register(table, releases.LIST_RELEASES, lambda *_: releases.ReleaseList())
        self.register(table, LIST_APPS, lambda _, request: list_apps(self.state, request.name, None))
        self.register(table, UPDATE_APP, self._update_app)
        self.register(table, releases.LIST_BUILDS, lambda *_: releases.BuildList())
        self.register(table, releases.SAVE_BUILD, lambda *_: Empty())
        self.register(table, follows.LIST_FOLLOWS, lambda *_: follows.FollowList())
        self.register(table, task_reports.TASK_REPORTS, lambda *_: task_reports.TaskReportsReply())
        self.register(table, identity.UNLOCK_KEY, self._unlock_key)
        Volumes(self).register(table)
        Payloads(self).register(table)
        Networks(self).register(table)
        Extensions(self).register(table)
        table.on_feed(control.WATCH, self._watch)
        table.on_feed(logs.SUBSCRIBE, self._logs)
        table.on_feed(commands.OPEN, self._open_exec)
        return table

    async def listen(self, bus: Bus, path: str) -> Listener:
        """Listen on a control socket."""
        return await bus.listen_local(path, self.methods())

    # -- task runner

    def commit(self, *ops: Op) -> int:
        """Apply a transaction and notify the watchers. A conflict is an error in the test."""
        self._sequence += 1
        transaction = Transaction(client="server", sequence=self._sequence, at=AT + self._sequence, ops=ops)
        result, changes = self.state.apply(transaction)
        if result.conflict is not None:
            raise Conflict(result.conflict.message)
        self._history.append((result.version, changes))
        for change in changes:
            self._old[result.version, change.id] = self._newest.get(change.id, b"")
            self._newest[change.id] = change.object
        for queue in self._watchers:
            queue.put_nowait((result.version, changes))
        return result.version

    @property
    def watch_count(self) -> int:
        return len(self._watchers)

    def break_watches(self) -> None:
        """Close every watch, as a leader change does."""
        for queue in self._watchers:
            queue.put_nowait(None)

    def set_task(self, task: Task, state: TaskState, *, error: str = "", message: str = "") -> None:
        """Set a task's observed state."""
        current = self.state.tasks[task.id]
        status = replace(current.status, state=state, error=error, message=message, timestamp=AT)
        self.commit(build_update_op(replace(current, status=status)))

    def add_task(self, service: Service, slot: int, state: TaskState, *, error: str = "", message: str = "") -> Task:
        """Add a task with the service's current version."""
        service = self.state.services[service.id]
        nodes = sorted(self.state.nodes)
        self.ensure_spec(service)
        task = Task(
            id=TaskId(self.ids.new("task")),
            service_id=service.id,
            spec_version=service.spec_version,
            slot=slot,
            node_id=nodes[slot % len(nodes)] if state >= TaskState.ASSIGNED else None,
            status=TaskStatus(state=state, timestamp=AT, error=error, message=message),
        )
        self.commit(create(task))
        return self.state.tasks[task.id]

    def ensure_spec(self, service: Service) -> None:
        """Store the current version of a service's template."""
        if self.state.spec(service.id, service.spec_version) is None:
            spec = SpecVersion(
                id=build_spec_version_id(service.id, service.spec_version),
                service_id=service.id,
                version=service.spec_version,
                annotations=service.spec.annotations,
                task=service.spec.task,
                endpoint=service.spec.endpoint,
            )
            self.commit(create(spec))

    def run(self, service_id: ServiceId) -> None:
        """Reconcile a service's tasks with its spec."""
        service = self.state.services[service_id]
        mode = service.spec.mode
        wanted = (
            mode.replicas if isinstance(mode, Replicated) else len(self.state.nodes) if isinstance(mode, Global) else 0
        )
        old = list(self.state.tasks_of_service(service_id).values())
        for task in old:
            spec = self.state.spec(task.service_id, task.spec_version)
            assert spec is not None
            if task.slot > wanted or spec.task != service.spec.task:
                self.commit(build_remove_op(self.state.tasks[task.id]))
        slots = {task.slot for task in self.state.tasks_of_service(service_id).values()}
        for slot in range(1, wanted + 1):
            if slot not in slots:
                self.add_task(service, slot, TaskState.RUNNING)

    # -- handlers

    def register[RequestT: Value, ReplyT: Value](
        self, table: Methods, method: Call[RequestT, ReplyT], handler: Callable[[Context, RequestT], ReplyT]
    ) -> None:
        """Register a handler for a method, with the configured faults."""

        async def run(context: Context, request: RequestT) -> ReplyT:
            self.calls[method.name] += 1
            self.stamps[context.caller.public_key] += 1
            if not self.has_leader and not getattr(request, "stale", False):
                raise Unavailable("the swarm has no leader", Details(retry_ms=1))
            before, after = self.fail_before.get(method.name), self.fail_after.get(method.name)
            if before:
                raise before.popleft()
            self.before.pop(method.name, lambda: None)()
            version = self.state.version + 1
            reply = handler(context, request)
            if context.order_id is not None:
                self._done[context.order_id] = version if version <= self.state.version else 0
            if after:
                raise after.popleft()
            return reply

        table.on_call(method, run)

    def _find[ObjectT: Object](
        self, kind: str, objects: dict[str, ObjectT], ref: str, names: dict[str, str]
    ) -> ObjectT:
        if ref in objects:
            return objects[ref]
        if ref in names:
            return objects[names[ref]]
        matches = [object_id for object_id in objects if ref and object_id.startswith(ref)]
        if len(matches) > 1:
            raise InvalidArgument(f"{ref!r} is the beginning of several ids")
        if not matches:
            raise NotFound(f"there is no {kind} {ref!r}")
        return objects[matches[0]]

    def _service(self, ref: str) -> Service:
        services = {str(key): value for key, value in self.state.services.items()}
        names = {service.spec.annotations.name: service.id for service in services.values()}
        return self._find("service", services, ref, {name: str(key) for name, key in names.items()})

    def _node_of(self, ref: str) -> Node:
        nodes = {str(key): value for key, value in self.state.nodes.items()}
        return self._find("node", nodes, ref, {node.description.hostname: str(node.id) for node in nodes.values()})

    def _cluster(self) -> Cluster:
        assert self.state.cluster is not None
        return self.state.cluster

    def _get_cluster(self, context: Context, request: control.GetRequest) -> control.ClusterReply:
        if request.ref not in {"default", self._cluster().id}:
            raise NotFound(f"there is no cluster {request.ref!r}")
        return control.ClusterReply(cluster=self._cluster())

    def _update_cluster(self, context: Context, request: control.UpdateClusterRequest) -> control.ClusterReply:
        cluster = replace(self._cluster(), spec=request.spec)
        tokens = cluster.root_ca.join_tokens
        tokens = replace(
            tokens,
            worker=tokens.worker + "-new" if request.rotate_worker_token else tokens.worker,
            manager=tokens.manager + "-new" if request.rotate_manager_token else tokens.manager,
        )
        cluster = replace(cluster, root_ca=replace(cluster.root_ca, join_tokens=tokens))
        self.commit(build_update_op(cluster, base=request.version))
        self._unlock_keys += request.rotate_unlock_key
        return control.ClusterReply(cluster=self._cluster())

    def _resolve_image(self, context: Context, request: ResolveImage) -> RegistryImage:
        if self.registry is None:
            raise FailedPrecondition("no manager has a Docker engine")
        if request.image not in self.registry:
            details = Details(reason=self.missing_image_reason, local_digests=self.local_digests)
            raise FailedPrecondition("manifest unknown", details)
        return self.registry[request.image]

    def _update_app(self, context: Context, request: UpdateAppRequest) -> Empty:
        is_admin = self._whoami(context, Empty()).role is UserRole.ADMIN
        request = replace(request, change=request.change.made_by(is_admin=is_admin))
        if ops := update_app(self.state, request, None, self.ids.new("app")).ops:
            self.commit(*ops)
        return Empty()

    def _unlock_key(self, context: Context, request: identity.UnlockKeyRequest) -> identity.UnlockKeyReply:
        locked = self._cluster().spec.auto_lock_managers
        return identity.UnlockKeyReply(unlock_key=f"SWMKEY-1-{self._unlock_keys}" if locked else "")

    def _list_nodes(self, context: Context, request: control.ListRequest) -> control.NodeList:
        return control.NodeList(nodes=list_nodes(self.state, request.filters))

    def _whoami(self, context: Context, request: Empty) -> control.CallerInfo:
        """Identify users by their tokens, as a gateway does."""
        if context.caller.role != USER:
            return control.CallerInfo()
        for user in filter(None, map(decode_user, self.state.resources.values())):
            if user.token_digest == context.caller.public_key:
                return control.CallerInfo(name=user.name, role=user.role, stacks=user.stacks, ends_at=user.ends_at)
        raise Unauthenticated("no user in this cluster has your key")

    def _list_permitted_actions(self, context: Context, request: Empty) -> PermittedActions:
        user = find_user(self.state, f"uid:{self._whoami(context, request).name}")
        return run_to_completion(list_permitted_actions(self.state, user))

    def _get_node(self, context: Context, request: control.GetRequest) -> control.NodeReply:
        return control.NodeReply(node=self._node_of(request.ref))

    def _update_node(self, context: Context, request: control.UpdateNodeRequest) -> control.NodeReply:
        node = replace(self._node_of(request.node_id), spec=request.spec)
        self.commit(build_update_op(node, base=request.version))
        return control.NodeReply(node=self._node_of(request.node_id))

    def _remove_node(self, context: Context, request: control.RemoveNodeRequest) -> Empty:
        node = self._node_of(request.node_id)
        if node.status.state is NodeState.READY and not request.force:
            raise FailedPrecondition(f"node {node.description.hostname} is ready: drain and stop it, or force")
        self.commit(build_remove_op(node))
        return Empty()

    def _list_services(self, context: Context, request: control.ListRequest) -> control.ServiceList:
        labels, names = request.filters.labels, request.filters.names
        services = [
            s
            for s in self.state.services.values()
            if _labelled(labels, s.spec.annotations.labels) and (not names or s.name in names)
        ]
        return control.ServiceList(services=tuple(sorted(services, key=lambda s: s.spec.annotations.name)))

    def _get_service(self, context: Context, request: control.GetRequest) -> control.ServiceReply:
        return control.ServiceReply(service=self._service(request.ref))

    def _create_service(self, context: Context, request: control.CreateServiceRequest) -> control.ServiceReply:
        known = self._requests.get(request.request_id)
        if known is not None:
            return control.ServiceReply(service=self.state.services[known])
        problems = find_service_errors(request.spec)
        if problems:
            raise InvalidArgument.of(problems)
        if self.state.find_service_by_name(request.spec.annotations.name) is not None:
            raise AlreadyExists(f"the service name {request.spec.annotations.name!r} is taken")
        service_id = ServiceId(self.ids.new("service"))
        endpoint = Endpoint(spec=request.spec.endpoint, ports=request.spec.endpoint.ports)
        spec = with_network_ids(self.state, request.spec)
        service = Service(id=service_id, spec=spec, endpoint=endpoint)
        self._commit_service(request, service, create(service))
        self._requests[request.request_id] = service_id
        if self.runs_tasks:
            self.run(service_id)
        return control.ServiceReply(service=self.state.services[service_id])

    def _check_deployment(self, context: Context, request: CheckDeploymentRequest) -> CheckDeploymentReply:
        for each in () if request.drops_protections else request.services:
            old = self.state.find_service_by_name(each.name)
            if old and each.spec and (removed := list_removed_protections(old.spec, each.spec)):
                raise build_removal_error(each.name, removed)
        return self.check_reply

    def _update_service(self, context: Context, request: control.UpdateServiceRequest) -> control.ServiceReply:
        old = self._service(request.service_id)
        spec = old.previous_spec if request.rollback else request.spec
        if spec is None:
            raise FailedPrecondition(f"service {old.spec.annotations.name!r} has no previous spec")
        problems = find_service_errors(spec)
        if problems:
            raise InvalidArgument.of(problems)
        if not request.drops_protections and (removed := list_removed_protections(old.spec, spec)):
            raise build_removal_error(old.name, removed)
        endpoint = Endpoint(spec=spec.endpoint, ports=spec.endpoint.ports)
        spec = with_network_ids(self.state, spec)
        new = replace(
            old,
            spec=spec,
            spec_version=old.spec_version + 1,
            previous_spec=old.spec,
            update_status=None,
            endpoint=endpoint,
        )
        self.commit(build_update_op(new, base=request.version))
        if self.runs_tasks:
            self.run(old.id)
        return control.ServiceReply(service=self.state.services[old.id])

    def _remove_service(self, context: Context, request: control.RemoveServiceRequest) -> Empty:
        service = self._service(request.service_id)
        tasks = tuple(build_remove_op(task) for task in self.state.tasks_of_service(service.id).values())
        self._commit_service(request, service, *tasks, build_remove_op(service))
        return Empty()

    def _commit_service(self, request: object, service: Service, *ops: Op) -> None:
        self.commit(*track_released_ports(self.state, request, RequestResult(ops=ops, obj=service), AT).ops)

    def _statuses(self, context: Context, request: control.StatusesRequest) -> control.StatusesReply:
        statuses = []
        for service_id in request.service_ids or tuple(self.state.services):
            mode = self._service(service_id).spec.mode
            tasks = self.state.tasks_of_service(service_id).values()
            running = sum(task.status.state == TaskState.RUNNING for task in tasks)
            desired = mode.replicas if isinstance(mode, Replicated) else len(tasks)
            statuses.append(control.ServiceStatus(service_id=service_id, desired=desired, running=running))
        return control.StatusesReply(statuses=tuple(statuses))

    def _list_tasks(self, context: Context, request: control.ListRequest) -> control.TaskList:
        self.task_filters.append(request.filters)
        filters = request.filters
        tasks = tuple(
            task
            for task in self.state.tasks.values()
            if (not filters.service_ids or task.service_id in filters.service_ids)
            and (not filters.node_ids or task.node_id in filters.node_ids)
        )
        found = (self.state.spec(task.service_id, task.spec_version) for task in tasks)
        specs = {spec.id: spec for spec in found if spec is not None}
        return control.TaskList(tasks=tasks, specs=tuple(specs.values()))

    def _get_task(self, context: Context, request: control.GetRequest) -> control.TaskReply:
        tasks = {str(key): value for key, value in self.state.tasks.items()}
        task = self._find("task", tasks, request.ref, {})
        return control.TaskReply(task=task, spec=self.state.spec(task.service_id, task.spec_version))

    def _remove_task(self, context: Context, request: control.RemoveTaskRequest) -> Empty:
        tasks = {str(key): value for key, value in self.state.tasks.items()}
        self.commit(build_remove_op(self._find("task", tasks, request.task_id, {})))
        return Empty()

    def _version(self, context: Context, request: Empty) -> control.VersionReply:
        return control.VersionReply(version="9.9.9", protocol=1, node_id=self.node)

    async def _watch(self, context: Context, request: control.WatchObjects) -> AsyncIterator[control.ObjectEvents]:
        self.calls["control.watch"] += 1
        queue: asyncio.Queue[tuple[int, tuple[StoredObjectChange, ...]] | None] = asyncio.Queue()
        for version, changes in self._history:
            if 0 < request.version < version or (not request.version and 0 < request.since <= AT + version):
                queue.put_nowait((version, changes))
        self._watchers.add(queue)
        try:
            yield control.ObjectEvents(version=request.version or self.state.version)
            while request.follow or not queue.empty():
                step = await queue.get()
                if step is None:
                    raise Unavailable("another manager leads", Details(retry_ms=1))
                version, changes = step
                yield control.ObjectEvents(
                    version=version,
                    events=tuple(
                        control.ObjectEvent(
                            action=change.action,
                            table=change.table,
                            object=change.object,
                            old=self._old[version, change.id] if request.with_old else b"",
                        )
                        for change in changes
                        if not request.tables or change.table in request.tables
                    ),
                    at=AT + version,
                )
        finally:
            self._watchers.discard(queue)

    def _list_issues(self, context: Context, request: issues.IssuesRequest) -> issues.IssuesReply:
        if request.stale:
            return issues.IssuesReply(issues=self.issues)
        if self.leader_issues is None:
            raise Unavailable("the leader is not responding")
        return issues.IssuesReply(issues=self.issues + self.leader_issues)

    def _why(self, context: Context, request: diagnosis.WhyRequest) -> diagnosis.WhyReply:
        reply = diagnosis.WhyReply(
            noun="service",
            name=request.ref,
            findings=self.findings,
            issues=tuple(each for each in self.issues if each.object_id == request.ref),
        )
        service = self.state.services.get(ServiceId(request.ref))
        return reply if service is None else with_rollback_verdict(reply, self.state, service)

    async def _open_exec(self, context: Context, request: commands.OpenExec) -> AsyncIterator[commands.ExecOutput]:
        """Serve an exec session that prints a greeting and exits."""
        self.stamps[context.caller.public_key] += 1
        session_id = ExecId(self.ids.new("talk"))
        yield commands.ExecOutput(conversation_id=session_id)
        if isinstance(request.act, commands.Measure):
            self.calls["measure"] += 1
            at = float(self.calls["measure"])
            sample = commands.Measured(at=at, cpu_s=at / 4, memory_bytes=1 << 20)
            yield commands.ExecOutput(conversation_id=session_id, measured=sample)
        is_check = getattr(request.act, "argv", ())[:1] == CHECK_COMMAND
        chunk = commands.OutputChunk(data=b"{}" if is_check else b"hello")
        yield commands.ExecOutput(conversation_id=session_id, pieces=(chunk,))
        yield commands.ExecOutput(conversation_id=session_id, done=True, exit_code=0)

    async def _logs(self, context: Context, request: logs.SubscribeLogs) -> AsyncIterator[logs.LogBatch]:
        self.calls["logs.subscribe"] += 1
        self.log_requests.append(request)
        for batch in self.log_batches:
            yield batch
        if self.log_failure is not None:
            raise self.log_failure


def _labelled(wanted: dict[str, str], labels: dict[str, str]) -> bool:
    return all(key in labels and value in {"", labels[key]} for key, value in wanted.items())


class ServedSocket:
    """A control server on a real Unix socket in its own thread, for clients that run their own event loop."""

    def __init__(self, path: Path, limits: Limits | None = None) -> None:
        self.path = str(path)
        self.server = ControlServer()
        self._thread = LoopThread()
        self._bus = self._thread.run(self._open(limits or Limits()))

    async def _open(self, limits: Limits) -> ZmqBus:
        bus = ZmqBus(clock=SystemClock(), process="gateway", limits=limits)
        await self.server.listen(bus, self.path)
        return bus

    def call[ResultT](self, act: Callable[[ControlServer], ResultT]) -> ResultT:
        """Change the server's state from the test's own thread."""

        async def run() -> ResultT:
            return act(self.server)

        return self._thread.run(run())

    def close(self) -> None:
        """Stop listening and stop the thread."""
        self._thread.run(self._bus.close())
        self._thread.close()
