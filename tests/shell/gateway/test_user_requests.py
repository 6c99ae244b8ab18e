"""Tests how the gateway and the leader handle users' requests."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.gateway.core.authorization.role_permissions import CHECKED_BY_LEADER, MINIMUM_ROLE
from swarmbus.gateway.core.forwarding import RequestOrigin
from swarmbus.gateway.shell.proxy import ProxiedApiRequest
from swarmbus.gateway.shell.user_requests import UserRequestHandler
from swarmbus.gateway.shell.users import DISCONNECT_DELAY_S, UserAccountCache
from swarmbus.kit.bus.api import Caller, Meta, RemoteAddress
from swarmbus.kit.bus.reconnect import SharedConnection, make_local_dialer
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    SwarmError,
    Unauthenticated,
    Unavailable,
)
from swarmbus.kit.messages import control, logs, quotas, secrets_configs
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT, CheckDeploymentRequest
from swarmbus.kit.messages.exec import OPEN, ExecOutput, Measure, OpenExec, RunCommand
from swarmbus.kit.messages.logs import LogLine
from swarmbus.kit.messages.method import MANAGER, USER, Empty
from swarmbus.kit.messages.networks import (
    CREATE_NETWORK,
    REMOVE_NETWORK,
    CreateNetworkRequest,
    RemoveNetworkRequest,
)
from swarmbus.kit.messages.registry import BY_NAME
from swarmbus.kit.model.extensions import SIGN_INS_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import (
    ConfigId,
    ExecId,
    NetworkId,
    NodeId,
    SecretId,
    ServiceId,
    SpecVersionId,
    TaskId,
)
from swarmbus.kit.model.objects import Config, Extension, Network, Node, Resource, Secret, Service, SpecVersion, Task
from swarmbus.kit.model.objects import Meta as ObjectMeta
from swarmbus.kit.model.security.sign_ins import SignIns, StoredSession, UserSession
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    NetworkSpec,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import Transaction, create
from swarmbus.kit.wire.codec import decode, encode
from tests.shell.gateway.test_gateway import swarm
from tests.support.components.user_requests import Manager, build_account, build_state, send
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.running import run_async
from tests.support.waiting import eventually

OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=1.0)
NAME = Annotations(name="web")
SERVICE = Service(
    id=ServiceId("s1"), meta=ObjectMeta(version=7), spec=ServiceSpec(annotations=NAME, task=TaskSpec(driver="fake"))
)
SECRET = Secret(id=SecretId("x1"), meta=ObjectMeta(version=1), spec=SecretSpec(annotations=NAME, data=b"1"))
CONFIG = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=NAME, data=b"1"))
TASK = Task(id=TaskId("t1"), service_id=SERVICE.id, spec_version=1)
TEMPLATE = SpecVersion(
    id=SpecVersionId("s1.1"), service_id=SERVICE.id, version=1, annotations=NAME, task=TaskSpec(driver="process")
)
NETWORK = Network(id=NetworkId("n1"), spec=NetworkSpec(annotations=NAME))
REQUESTS: dict[Any, Any] = {
    control.CREATE_SERVICE: control.CreateServiceRequest(spec=SERVICE.spec),
    control.UPDATE_SERVICE: control.UpdateServiceRequest(service_id=SERVICE.id, version=7, spec=SERVICE.spec),
    control.REMOVE_SERVICE: control.RemoveServiceRequest(service_id=SERVICE.id),
    secrets_configs.CREATE_SECRET: secrets_configs.CreateSecretRequest(spec=SECRET.spec),
    secrets_configs.UPDATE_SECRET: secrets_configs.UpdateSecretRequest(
        secret_id=SECRET.id, version=1, spec=SECRET.spec
    ),
    secrets_configs.ROTATE_SECRET: secrets_configs.RotateSecretRequest(secret_id=SecretId("web"), data=b"2"),
    secrets_configs.ROTATE_CONFIG: secrets_configs.RotateConfigRequest(config_id=ConfigId("web"), data=b"2"),
    CREATE_NETWORK: CreateNetworkRequest(spec=NetworkSpec(annotations=NAME)),
    OPEN: OpenExec(task_id=TaskId("t"), act=Measure()),
    CHECK_DEPLOYMENT: CheckDeploymentRequest(stack="site"),
    quotas.CHECK_QUOTAS: quotas.CheckQuotasRequest(stack="site"),
    control.REMOVE_TASK: control.RemoveTaskRequest(task_id=TaskId("t")),
    secrets_configs.REMOVE_SECRET: secrets_configs.RemoveSecretRequest(secret_id=SecretId("web")),
    secrets_configs.CREATE_CONFIG: secrets_configs.CreateConfigRequest(spec=CONFIG.spec),
    secrets_configs.UPDATE_CONFIG: secrets_configs.UpdateConfigRequest(
        config_id=ConfigId("web"), version=0, spec=CONFIG.spec
    ),
    secrets_configs.REMOVE_CONFIG: secrets_configs.RemoveConfigRequest(config_id=CONFIG.id),
    REMOVE_NETWORK: RemoveNetworkRequest(network_id=NetworkId("web")),
}


class SettableClock(SystemClock):
    """A wall clock that the test sets."""

    now = 0.0

    def wall(self) -> float:
        return self.now


def sent(method: Any, message: Any) -> Any:
    """Send a request as an operator, and return the reply. A request to create an object goes to an empty cluster."""
    objects = () if ".create_" in method.name else (SERVICE, SECRET, CONFIG, NETWORK, TASK, TEMPLATE)
    return send(OPERATOR, method, message, *objects)


def test_changed_permissions_close_only_earlier_connections() -> None:
    async def scenario() -> None:
        network = MemoryNetwork()
        manager = MemoryBus(network, Caller(node_id="m1", role=MANAGER), host="m1")
        listener = await manager.listen_remote("m1", 1, Table())
        visitor = MemoryBus(network, Caller(role=USER, public_key=OPERATOR.public_key), host="laptop")
        address = RemoteAddress(host="m1", port=1, certificate=b"")
        users = UserAccountCache(SharedConnection(make_local_dialer(manager, "raft.sock")), SettableClock())
        users.by_key = {OPERATOR.public_key: OPERATOR}
        async with TaskOwner("users") as owner:
            earlier, checked = await visitor.dial(address), asyncio.Event()
            owner.spawn("cut", users.disconnect_revoked(listener, checked.set))
            await checked.wait()
            checked.clear()
            users.by_key = {OPERATOR.public_key: replace(OPERATOR, stacks=("other",))}
            users._changes.notify_all()
            await checked.wait()
            later = await visitor.dial(address)
            assert "have changed" in str(await earlier.wait_lost())
            assert (later.lost, len(listener.connections)) == (None, 1)
        await visitor.close()
        await manager.close()

    run_async(scenario(), timeout_s=10.0)


def test_temporary_clock_jump_does_not_lock_user_out() -> None:
    async def scenario() -> None:
        network, clock = MemoryNetwork(), SettableClock()
        manager = MemoryBus(network, Caller(node_id="m1", role=MANAGER), host="m1")
        listener = await manager.listen_remote("m1", 1, Table())
        visitor = MemoryBus(network, Caller(role=USER, public_key=OPERATOR.public_key), host="laptop")
        address = RemoteAddress(host="m1", port=1, certificate=b"")
        users = UserAccountCache(SharedConnection(make_local_dialer(manager, "raft.sock")), clock)
        users.by_key = {OPERATOR.public_key: OPERATOR}
        async with TaskOwner("users") as owner:
            connection = await visitor.dial(address)
            owner.spawn("cut", users.disconnect_revoked(listener))
            await asyncio.sleep(0)
            assert connection.lost is None
            clock.now, ended_at = OPERATOR.ends_at, asyncio.get_running_loop().time()
            users._changes.notify_all()
            assert "otto was revoked or has expired" in str(await connection.wait_lost())
            waited_s = asyncio.get_running_loop().time() - ended_at
            assert waited_s >= DISCONNECT_DELAY_S, (
                "the disconnect must be delayed, so that the user gets the last response"
            )
            clock.now = 0.0
            assert (await visitor.dial(address)).lost is None
        await visitor.close()
        await manager.close()

    run_async(scenario(), timeout_s=10.0)


def test_every_write_method_open_to_non_admins_is_checked_by_leader() -> None:
    below_admin = {name for name, role in MINIMUM_ROLE.items() if role is not UserRole.ADMIN}
    assert {name for name in below_admin if getattr(BY_NAME[name], "is_write", False)} <= CHECKED_BY_LEADER


@pytest.mark.parametrize("method", REQUESTS, ids=lambda method: method.name)
def test_operator_can_refer_to_ordinary_object_by_name_id_or_prefix(method: Any) -> None:
    sent(method, REQUESTS[method])


def test_leader_denies_write_to_object_type_without_rule() -> None:
    manager = Manager(build_state(build_account(OPERATOR), Node(id=NodeId("n1"))))
    former_admin = msgspec.structs.replace(OPERATOR, role=UserRole.ADMIN)
    request = control.RemoveNodeRequest(node_id=NodeId("n1"), force=True)
    with pytest.raises(PermissionDenied, match="only admins can change a"):
        run_async(manager.send(former_admin, control.REMOVE_NODE, request))


def test_exec_uses_id_of_authorized_task_instead_of_its_prefix() -> None:
    assert sent(OPEN, REQUESTS[OPEN]) == [ExecOutput(conversation_id=ExecId(TASK.id))]


def test_request_for_host_access_is_denied() -> None:
    elsewhere = SecretSpec(annotations=NAME, driver=DriverConfig(name="vault"))
    bound = ServiceSpec(annotations=NAME, task=TaskSpec(container=ContainerSpec(devices=("/dev/sda",))))
    for method, message in (
        (secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=elsewhere)),
        (control.CREATE_SERVICE, control.CreateServiceRequest(spec=bound)),
        (control.UPDATE_SERVICE, control.UpdateServiceRequest(service_id=SERVICE.id, version=7, spec=bound)),
        (OPEN, OpenExec(task_id=TASK.id, act=RunCommand(argv=("sh",)))),
    ):
        with pytest.raises(PermissionDenied):
            sent(method, message)
    update = secrets_configs.UpdateSecretRequest(secret_id=SECRET.id, version=1, spec=elsewhere)
    with pytest.raises(InvalidArgument, match="changes more than labels"):
        sent(secrets_configs.UPDATE_SECRET, update)


def test_request_with_unknown_field_is_rejected() -> None:
    body = msgspec.msgpack.encode({**msgspec.to_builtins(REQUESTS[control.CREATE_SERVICE]), "a_new_way_out": True})
    with pytest.raises(InvalidArgument, match="a_new_way_out"):
        sent(control.CREATE_SERVICE, body)


class Logs:
    """Streams the logs of one service, which moves to another stack after the first line."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self._services = (_in_stack("site"),)
        self.error: SwarmError | None = None

    async def call(self, request: ProxiedApiRequest) -> bytes:
        if request.deadline <= self._clock.monotonic():
            raise DeadlineExceeded("it took too long")
        if request.name == control.LIST_SERVICES.name:
            return encode(control.ServiceList(services=self._services))
        return encode(BY_NAME[request.name].reply())  # type: ignore[union-attr]

    async def parts(self, request: ProxiedApiRequest) -> Any:
        yield await self.call(request)

    async def feed(self, request: ProxiedApiRequest) -> Any:
        for text in (b"before", b"after"):
            line = LogLine(
                task_id=TASK.id, node_id=NodeId("n1"), service_id=SERVICE.id, timestamp=1.0,
                stream=LogStream.STDOUT, data=text,
            )  # fmt: skip
            yield encode(logs.LogBatch(lines=(line,)))
            self._clock.advance(100)
            self._services = (_in_stack("prod" if self.error is None else "site"),)
        assert self.error is not None, "the stream must not be read any further"
        raise self.error


def _in_stack(stack: str) -> Service:
    annotations = Annotations(name="site_web", labels={STACK_LABEL: stack})
    return msgspec.structs.replace(SERVICE, spec=msgspec.structs.replace(SERVICE.spec, annotations=annotations))


@pytest.mark.parametrize(
    ("error", "expected_lines"), [(None, [b"before"]), (FailedPrecondition("its node is gone"), [b"before", b"after"])]
)
def test_log_stream_fails_when_service_leaves_allowed_stack_or_backend_errors(
    error: SwarmError | None, expected_lines: list[bytes]
) -> None:
    user, clock = msgspec.structs.replace(OPERATOR, stacks=("site",)), ManualClock()
    backend, lines = Logs(clock), list[bytes]()
    backend.error = error
    message = logs.SubscribeLogs(selector=logs.LogSelector(service_ids=(SERVICE.id,)))
    request = ProxiedApiRequest(
        name=logs.SUBSCRIBE.name, owner=logs.SUBSCRIBE.owner, origin=RequestOrigin.USER, needs_leader=False, may_repeat=True,
        body=encode(message), meta=Meta(), deadline=clock.monotonic() + 10, user=user,
    )  # fmt: skip

    async def scenario() -> None:
        async for batch in UserRequestHandler(backend, clock).feed(logs.SUBSCRIBE, request, user):
            lines.extend(line.data for line in decode(logs.LogBatch, batch).lines)

    with pytest.raises(Unavailable if error is None else FailedPrecondition, match=r"moved out|its node is gone"):
        run_async(scenario())
    assert lines == expected_lines


@pytest.mark.parametrize("role", [UserRole.OPERATOR, UserRole.ADMIN])
def test_user_who_can_read_sensitive_label_can_filter_by_its_value(role: UserRole) -> None:
    labels = {"swarmbus.deployed": "abc"}
    service = Service(id=ServiceId("s"), spec=ServiceSpec(annotations=Annotations(name="web", labels=labels)))
    request = control.ListRequest(filters=control.Filters(labels=labels))
    user = msgspec.structs.replace(OPERATOR, role=role)
    assert send(user, control.LIST_SERVICES, request, service).services == (service,)


def test_session_needs_time_left_current_key_and_leader(tmp_path: Path) -> None:
    def build_record(user: User, key: bytes, **ends: float) -> Resource:
        session = UserSession(id="s", user=user.name, created_at=0.0, ends_at=0.0, used_at=4e9)
        sessions = tuple(
            StoredSession(digest=name.encode(), session=msgspec.structs.replace(session, ends_at=at))
            for name, at in ends.items()
        )
        payload = msgspec.json.encode(SignIns(user=user.name, user_key=key, sessions=sessions))
        spec = ResourceSpec(annotations=Annotations(name=user.name), kind=SIGN_INS_KIND, payload=payload)
        return Resource(id=f"{SIGN_INS_KIND}:{user.name}", spec=spec)

    async def scenario() -> None:
        async def sign_in(digest: bytes) -> str:
            meta = Meta(caller=Caller(role=USER, public_key=digest))
            return (await connection.call(control.WHOAMI, Empty(), meta=meta)).name

        ana, bob = (
            User(name=x, role=UserRole.ADMIN, public_key=x.encode().ljust(32), ends_at=4e9) for x in ("ana", "bob")
        )
        records = (
            build_record(ana, ana.public_key, valid=4e9, expired=1.0),
            build_record(bob, b"earlier key", renewed=4e9),
        )
        async with swarm(tmp_path, 1) as (manager,):
            kinds = (
                Extension(id="u", spec=KIND_SPEC),
                Extension(id="s", spec=ExtensionSpec(annotations=Annotations(name=SIGN_INS_KIND))),
            )
            ops = tuple(map(create, (*kinds, build_account(ana), build_account(bob), *records)))
            transaction = Transaction(client="t", sequence=1, at=1.0, ops=ops)
            manager.raft.record(manager.raft.state.apply(transaction)[1], transaction.origin)
            await eventually(lambda: manager.half._users.by_key and manager.half._leadership.leader)
            connection = await manager.user()
            assert await sign_in(b"valid") == "ana"
            for digest in (b"expired", b"renewed", b""):
                with pytest.raises(Unauthenticated):
                    await sign_in(digest)
            manager.follow(msgspec.structs.replace(manager.peer, node_id=""))
            await eventually(lambda: not manager.half._leadership.leader)
            with pytest.raises(Unavailable):
                await sign_in(b"valid")

    run_async(scenario())
