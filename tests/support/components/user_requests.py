"""Sends a user's request through the gateway's real user handler to the dispatcher's real control API.

No control loop runs, so every change to the state comes from the request.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterable
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.permissions.check import authorize_exec_session
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.dispatcher.shell.control import ControlApi
from swarmbus.dispatcher.shell.images import ImageLookupBroker
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.dispatcher.shell.watches import WatchStreams
from swarmbus.features.databases import handlers as databases
from swarmbus.features.volume_backups import controller as backup_policies
from swarmbus.gateway.core.authorization.role_permissions import find_authorization_error
from swarmbus.gateway.core.forwarding import RequestOrigin
from swarmbus.gateway.shell.proxy import ProxiedApiRequest
from swarmbus.gateway.shell.user_requests import UserRequestHandler
from swarmbus.kit.bus.api import Caller, Context, Meta
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import images
from swarmbus.kit.messages.exec import ExecOutput, OpenExec
from swarmbus.kit.messages.method import MANAGER, Call
from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
from swarmbus.kit.model.objects import Cluster, Object, Resource, Service, Task
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.security.users import User, UserRole, encode_user_resource
from swarmbus.kit.model.specs import Annotations, ContainerSpec, EndpointSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, encode_object
from swarmbus.kit.state.transaction import Action, Op, StoredObjectChange, Transaction, TxResult
from swarmbus.kit.wire.codec import decode, encode
from tests.support.fakes.clock_and_ids import ManualClock, SeededIds
from tests.support.running import run_async

OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=4e9)
SITE_OPERATOR = replace(OPERATOR, name="sam", public_key=b"s" * 32, stacks=("site",))
CLUSTER = Cluster(
    id="c",
    spec=ClusterSpec(
        acme=AcmeConfig(directory="https://127.0.0.1:1/directory", contact="ops@example.org", dns_driver="dns")
    ),
)


def annotate(name: str) -> Annotations:
    """Return the annotations of an object in the stack that its name starts with."""
    return Annotations(name=name, labels={STACK_LABEL: name.partition("_")[0]})


def build_spec(name: str, *ports: str, **container: Any) -> ServiceSpec:
    """Return a container service. Each port is a published port number followed by options, as in ``80,host=a``."""
    parsed = (parse_port(f"target={80 + index},published={each}", "--publish") for index, each in enumerate(ports))
    task = TaskSpec(container=ContainerSpec(image="nginx", **container))
    return ServiceSpec(annotations=annotate(name), task=task, endpoint=EndpointSpec(ports=tuple(parsed)))


def list_objects(state: StoreState) -> list[Object]:
    return [each for _, objects in state.take_snapshot().tables for each in objects]


def build_state(*objects: Object) -> StoreState:
    """Return a state with these objects, unvalidated. Each service gets one task, which has the service's ID."""
    stored = {(TABLE_OF[type(each)], each.id): each for each in (CLUSTER, *objects)}
    for service in (each for each in objects if isinstance(each, Service)):
        task = Task(id=service.id, service_id=service.id, spec_version=service.spec_version)
        for each in (build_spec_version(service), task):
            stored.setdefault((TABLE_OF[type(each)], each.id), each)
    changes = (
        StoredObjectChange(action=Action.CREATE, table=table, id=each.id, object=encode_object(each))
        for (table, _), each in stored.items()
    )
    state = StoreState()
    state.apply_committed_changes(1 + max(each.meta.version for each in stored.values()), tuple(changes), 0.0)
    return state


def build_account(user: User) -> Resource:
    return Resource(id=f"user-{user.name}", spec=encode_user_resource(user))


def send(user: User, method: Any, message: Any, *objects: Object) -> Any:
    """Send one request to a cluster with these objects, and return the reply."""
    return run_async(Manager(build_state(build_account(user), *objects)).send(user, method, message))


class _Leader:
    """The store client, read barrier, and leadership of a manager that always leads."""

    raft = None

    def __init__(self, state: StoreState) -> None:
        self._state = state

    async def propose(self, ops: Iterable[Op], **_: object) -> TxResult:
        await asyncio.sleep(0)  # Other requests run while a transaction is being replicated.
        return self._state.apply(
            Transaction(client=f"t{len(self._state.sessions.dump())}", sequence=1, at=1.0, ops=tuple(ops))
        )[0]

    async def fresh(self, *_: object) -> None:
        """Return immediately."""

    reached = wait_for_access_change = wait_for_initial_sync = ensure_leader = fresh

    def planner_state(self) -> tuple[PendingState, None]:
        return PendingState(self._state), None

    def build_issue_context(self) -> IssueContext:
        view = PendingState(self._state)
        return IssueContext(state=self._state, view=view, now=0.0, placements=PlacementAnalyzer(view))

    def safe_mode(self) -> None:
        return None

    def get_image_copies(self) -> None:
        return None


class Manager:
    """Connects the two shells without the gateway's proxy."""

    def __init__(self, state: StoreState) -> None:
        self.state = state
        self._clock, self._table = ManualClock(), Table(trusted=True)
        leader, ids = _Leader(state), SeededIds(state.version)
        runtime = AppDependencies(
            process="dispatcher", clock=self._clock, ids=ids, rng=random.Random(1), bus=None, node=None
        )
        self._requests = RequestProcessor(self._table, runtime, leader, state, leader, leader)
        ControlApi(self._requests, WatchStreams(state, None)).serve()
        backup_policies.register_handlers(self._requests)
        databases.register_handlers(self._requests)
        no_agents = SimpleNamespace(get_connected_nodes=tuple)
        self._table.on_call(images.RESOLVE, ImageLookupBroker(state, ids, no_agents).resolve)

    async def send(self, user: User, method: Any, message: Any) -> Any:
        """Return the reply to a request, which can be encoded already."""
        if error := find_authorization_error(method.name, user, 0.0):
            raise error
        request = ProxiedApiRequest(
            name=method.name, owner=method.owner, origin=RequestOrigin.USER, needs_leader=True, may_repeat=False,
            body=message if isinstance(message, bytes) else encode(message), deadline=0.0, user=user,
            meta=Meta(caller=Caller(role=MANAGER, addr=f"uid:{user.name}", credential=user.public_key)),
        )  # fmt: skip
        gateway = UserRequestHandler(self, self._clock)
        if isinstance(method, Call):
            return decode(method.reply, await gateway.call(method, request, user))
        return [decode(method.item, each) async for each in gateway.feed(method, request, user)]

    async def is_accepted(self, user: User, method: Any, message: Any) -> bool:
        try:
            await self.send(user, method, message)
        except SwarmError:
            return False
        return True

    async def call(self, request: ProxiedApiRequest) -> bytes:
        entry = self._table.find(request.name)
        return entry.pack(await entry.run(_build_context(request), request.body))

    async def parts(self, request: ProxiedApiRequest) -> AsyncIterator[bytes]:
        yield await self.call(request)

    async def feed(self, request: ProxiedApiRequest) -> AsyncIterator[bytes]:
        """Authorize an exec session without opening it. The session gets the ID of its task."""
        allowed = authorize_exec_session(self.state, request.meta.caller.addr, decode(OpenExec, request.body))
        yield encode(ExecOutput(conversation_id=allowed.task_id))


def _build_context(request: ProxiedApiRequest) -> Context:
    caller = request.meta.caller
    return Context(caller=caller, peer=caller, meta=request.meta, remaining_s=None, method=request.name)
