"""A marker in a sensitive field reaches no viewer, whatever the method, the spelling, or the copy.

The replies and the stored objects are generated from their types, so a new method or a new copy of a field is covered.
"""

from __future__ import annotations

import base64
import json
import random
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from swarmbus import Client
from swarmbus.gateway.config import GatewaySettings
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.gateway.shell.app import GatewayApp
from swarmbus.kit.bus.api import Caller, LocalAddress, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import save_key_and_certificate, save_root_certificates
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import control, logs
from swarmbus.kit.messages.exec import OPEN
from swarmbus.kit.messages.method import USER, Call
from swarmbus.kit.messages.node_storage import MEASURE_NODE
from swarmbus.kit.messages.redaction import needs_no_redaction, redact_for_role
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.model.objects import Config, Extension, ManagerPeer, Resource, Secret
from swarmbus.kit.model.security.users import (
    KIND_SPEC,
    User,
    UserRole,
    build_user_token,
    encode_user_resource,
    hash_token,
)
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    HealthCheck,
    HttpConfig,
    IngressConfig,
    Mount,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.tables import TABLE_OF, encode_object
from swarmbus.kit.state.transaction import create
from swarmbus.web.config import WebSettings
from swarmbus.web.shell.app import WebApp
from tests.shell.permissions.test_gateway_authorization import IdleNode, NoPlane
from tests.support.components.dispatching import DispatcherHarness, house, wait_for_leader
from tests.support.components.runner import RunnerHarness, run_runner
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.pki import CLUSTER, Authority
from tests.support.hosts.ports import free_remote_api
from tests.support.running import run_async
from tests.support.waiting import eventually

MARKER = "hunter2marker"
HEADER = f"X-Key: {MARKER}"
OPTIONS = {"key": MARKER}
LABELS = {
    "swarmbus.ingress.80.request-header": f"X-Other: {MARKER}\n{HEADER}",
    "swarmbus.ingress.80.response-header": HEADER,
    "swarmbus.metric.jobs": MARKER,
    "swarmbus.deployed": MARKER,
    "swarmbus.fingerprint": MARKER,
    "swarmbus.refused": MARKER,
}
MARKED = {
    "labels": LABELS,
    "env": (f"KEY={MARKER}",),
    "url": f"https://ana:{MARKER}@ca.test",
    **dict.fromkeys(("command", "test"), ("CMD", MARKER)),
    **dict.fromkeys(("args", "mount_flags"), (MARKER,)),
    **dict.fromkeys(("request_headers", "response_headers"), (HEADER,)),
    **dict.fromkeys(("options", "driver_options", "volume_driver_options", "context", "metrics"), OPTIONS),
    **dict.fromkeys(("data", "payload"), MARKER.encode()),
    **dict.fromkeys(("registry_auth", "before", "after"), MARKER),
}
"""A value for each sensitive field of the model. The list is independent of the redactor's."""
VIEWER_METHODS = [each for each in METHODS if MINIMUM_ROLE.get(each.name) is UserRole.VIEWER]
USERS = {"admin": (UserRole.ADMIN, ()), "viewer": (UserRole.VIEWER, ()), "scoped": (UserRole.VIEWER, ("shop",))}
TOKENS = {name: build_user_token(name.encode().ljust(32)) for name in USERS}


def generate(kind: inspect.Type) -> Iterator[Any]:
    """Yield values of a type that together have a marker in every sensitive field of every alternative."""
    match kind:
        case inspect.StructType(cls=control.ObjectEvent):
            for stored, table in TABLE_OF.items():
                for data in map(encode_object, generate(inspect.type_info(stored))):
                    yield control.ObjectEvent(action="update", table=table, object=data, old=data)
        case inspect.StructType():
            module = kind.cls.__module__
            is_record = module.startswith(("swarmbus.kit.model", "swarmbus.features")) and ".messages" not in module
            marked = MARKED if is_record else {}
            marked = {"worker": MARKER, "manager": MARKER} if kind.cls.__name__ == "JoinTokens" else marked
            fields = {f.name: [marked[f.name]] if f.name in marked else list(generate(f.type)) for f in kind.fields}
            for index in range(max(map(len, fields.values()), default=1)):
                yield kind.cls(**{name: values[index % len(values)] for name, values in fields.items()})
        case inspect.UnionType():
            yield from (value for each in kind.types if each != inspect.NoneType() for value in generate(each))
        case inspect.CollectionType():
            container = {inspect.VarTupleType: tuple, inspect.ListType: list, inspect.FrozenSetType: frozenset}
            yield container[type(kind)](generate(kind.item_type))
        case inspect.TupleType():
            yield tuple(next(generate(each)) for each in kind.item_types)
        case inspect.DictType():
            yield from ({next(generate(kind.key_type)): each} for each in generate(kind.value_type))
        case inspect.EnumType():
            yield next(iter(kind.cls))
        case inspect.LiteralType():
            yield kind.values[0]
        case _:
            yield {inspect.StrType: "a", inspect.BytesType: b"a", inspect.BoolType: True}.get(type(kind), 1)


def has_marker(text: str) -> bool:
    return MARKER in text or base64.b64encode(MARKER.encode()).decode() in text


@pytest.mark.parametrize("method", [each for each in METHODS if each.name in MINIMUM_ROLE], ids=lambda each: each.name)
def test_generated_reply_has_no_marker_after_redaction(method: Any) -> None:
    kind = method.reply if isinstance(method, Call) else method.item
    for reply in generate(inspect.type_info(kind)):
        sent = reply if needs_no_redaction(UserRole.VIEWER, kind) else redact_for_role(UserRole.VIEWER, reply)
        data = msgspec.msgpack.encode(sent)
        assert MARKER.encode() not in data
        msgspec.msgpack.decode(data, type=kind)


def name_object(name: str) -> Annotations:
    return Annotations(name=name, labels={**LABELS, STACK_LABEL: "shop"})


def build_spec(name: str, driver: str, published_port: int) -> ServiceSpec:
    container = ContainerSpec(
        image="web",
        health_check=HealthCheck(test=MARKED["test"]),
        mounts=(Mount(type=MountType.VOLUME, target="/data", volume_driver_options=OPTIONS),),
        **{name: MARKED[name] for name in ("command", "args", "env", "labels", "registry_auth")},
    )
    ingress = IngressConfig(http=HttpConfig(request_headers=(HEADER,), response_headers=(HEADER,)))
    return ServiceSpec(
        annotations=name_object(name),
        task=TaskSpec(driver=driver, container=container, log_driver=DriverConfig(name="local", options=OPTIONS)),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=80, published_port=published_port, ingress=ingress),)),
        metrics=OPTIONS,
    )


class Manager(msgspec.Struct):
    client: Client
    connection: Connection
    session: aiohttp.ClientSession
    paths: list[str]
    refs: list[str]
    swarm: DispatcherHarness
    runner: RunnerHarness

    async def call(self, user: str, method: Any, request: Any) -> str:
        """Return the reply, all items of the stream, or the error, as text."""
        meta = Meta(caller=Caller(role=USER, public_key=hash_token(TOKENS[user])))
        try:
            if isinstance(method, Call):
                return str(msgspec.msgpack.encode(await self.connection.call(method, request, meta=meta)))
            async with self.connection.open(method, request, meta=meta) as items:
                return str(msgspec.msgpack.encode([each async for each in items]))
        except SwarmError as error:
            return f"error: {error}"

    async def get(self, user: str, path: str, **query: str) -> str:
        headers = {"Authorization": f"Bearer {TOKENS[user]}"} if user in TOKENS else {}
        async with self.session.get(path, params=query, headers=headers) as response:
            assert response.status != 500, path
            is_stream = response.content_type == "text/event-stream"
            return (await (response.content.readline() if is_stream else response.read())).decode()


@asynccontextmanager
async def run_manager(directory: Path) -> AsyncIterator[Manager]:
    """Run a dispatcher, a gateway, and a web app, with an updated service and a pending service."""
    network, identity, address = MemoryNetwork(), Authority().manager("manager"), free_remote_api()
    save_root_certificates(directory / "certificates", identity.roots)
    save_key_and_certificate(directory / "certificates", identity.key, identity.certificate)
    peer = ManagerPeer(node_id="manager", addr="127.0.0.1:4242", certificate=identity.certificate)
    facts = Facts(
        node_id="manager", cluster_id=CLUSTER, role=Role.MANAGER, certificates_dir=str(directory / "certificates"),
        identity_serial=1, remote_addr=peer.addr, managers=(peer,),
    )  # fmt: skip
    async with house(directory, network=network) as swarm, AsyncExitStack() as stack:
        await wait_for_leader(swarm)
        swarm.write(create(Extension(id="users", spec=KIND_SPEC)))
        for name, (role, stacks) in USERS.items():
            key, digest = name.encode().ljust(32), hash_token(TOKENS[name])
            user = User(name=name, role=role, stacks=stacks, public_key=key, ends_at=4e9, token_digest=digest)
            swarm.write(create(Resource(id=name, spec=encode_user_resource(user))))
        for kind, spec in (Secret, SecretSpec), (Config, ConfigSpec):
            swarm.write(
                create(kind(id=kind.__name__, spec=spec(annotations=name_object("shop_key"), data=MARKED["data"])))
            )
        await swarm.start_agent("worker")
        await swarm.create(build_spec("shop_pending", "docker", 8081))
        await swarm.create(build_spec("shop_web", "fake", 8080))
        await eventually(lambda: swarm.running("shop_web"))
        await swarm.update("shop_web", lambda spec: replace(spec, task=replace(spec.task, driver_options=OPTIONS)))

        bus = MemoryBus(network, process="gateway")
        bus.set_identity(identity)
        stack.push_async_callback(bus.close)
        runtime = AppDependencies(
            process="gateway",
            clock=SystemClock(),
            ids=SeededIds(2),
            rng=random.Random(2),
            bus=bus,
            node=IdleNode(facts),
        )
        settings = GatewaySettings(state_dir=directory, listen_remote_api=peer.addr, claim_well_known_socket=False)
        settings.run_dir.mkdir(exist_ok=True)
        web = WebApp(WebSettings(state_dir=directory, listen_http=address), runtime)
        gateway = GatewayApp(settings, runtime, make_plane=lambda confirmed: NoPlane())
        gateway._link.set_managers(())  # Otherwise, rollouts would wait for the missing data plane to confirm routes.
        for app in gateway, web:
            await app.start()
            stack.push_async_callback(app.stop)
        await eventually(lambda: gateway._manager._users.by_key)
        routes = web._runners[0].app.router.routes()
        yield Manager(
            await stack.enter_async_context(Client(settings.control_socket, bus=bus)),
            await bus.dial(LocalAddress(path=settings.control_socket)),
            await stack.enter_async_context(aiohttp.ClientSession(f"http://{address}")),
            [each.resource.canonical for each in routes if each.method == "GET"],
            ["shop_web", "shop_pending", "shop_key", "worker", *swarm.store.state.tasks],
            swarm,
            await stack.enter_async_context(run_runner(network, directory)),
        )


def build_requests(method: Any, refs: list[str]) -> list[Any]:
    if method is control.WATCH:
        return [control.WatchObjects(since=1.0, with_old=True, follow=False)]
    if "ref" in method.request.__struct_fields__:
        return [method.request(ref=ref) for ref in ("", *refs)]
    values = {"stack": "shop", "specs": (), "code": "unknown"}
    return [method.request(**{name: values[name] for name in method.request.__struct_fields__ if name in values})]


@pytest.mark.parametrize("user", USERS)
def test_control_api_sends_marker_only_to_admin(tmp_path: Path, user: str) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            replies = {
                method.name: str(
                    [await manager.call(user, method, each) for each in build_requests(method, manager.refs)]
                )
                for method in VIEWER_METHODS
                # An agent answers these, with only the output and the usage of its tasks and disks.
                if method not in (logs.SUBSCRIBE, OPEN, MEASURE_NODE)
            }
        copies = {f"control.{name}" for name in ("list_services", "list_tasks", "get_task", "watch", "history")}
        assert {name for name, text in replies.items() if "X-Key" in text} >= copies, replies["control.list_services"]
        marked = {name for name, text in replies.items() if has_marker(text)}
        assert marked >= copies if user == "admin" else not marked

    run_async(scenario())


@pytest.mark.parametrize("user", [*USERS, "anonymous"])
def test_http_api_sends_marker_only_to_admin(tmp_path: Path, user: str) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            # The excluded routes need a registry, a ticket, the logs of a node, or the CA.
            routes = (each for each in manager.paths if not re.search(r"\{(?!ref)|/logs|unlockkey", each))
            paths = sorted({each.format(ref=ref) for each in routes for ref in manager.refs})
            until = str(SystemClock().wall())
            bodies = {path: await manager.get(user, path, since="1", until=until) for path in paths}
        assert all("shop_web" in bodies[path] for path in ("/services", "/events", "/ui/pictures"))
        marked = {path for path, text in bodies.items() if has_marker(text)}
        assert marked >= {"/services", "/tasks", "/configs"} if user == "admin" else not marked

    run_async(scenario())


@pytest.mark.parametrize("user", ["viewer", "scoped", "anonymous"])
def test_label_filter_does_not_confirm_guessed_value(tmp_path: Path, user: str) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            for key, value in {**LABELS, "swarmbus.metric.key": MARKER}.items():
                for path in "/services", "/tasks", "/secrets", "/configs":
                    assert await manager.get(user, path, filters=json.dumps({"label": [f"{key}={value}"]})) == "[]"
                request = control.ListRequest(filters=control.Filters(labels={key: value}))
                for method in VIEWER_METHODS if user in USERS else ():
                    if method.request is control.ListRequest:
                        assert "shop_" not in await manager.call(user, method, request), method.name

    run_async(scenario())
