"""Sends every write method, for every object and spec field, as each kind of user, and compares the stored objects.

Invariants:

- Whatever a stack's operator may do, an operator may do. A viewer changes only their own sessions.
- No accepted write changes a protected object, or an object outside the user's stacks.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Any

import pytest
from msgspec.structs import fields, replace

from swarmbus.dispatcher.core.permissions.dropped_grants import DROPPED_GRANTS
from swarmbus.dispatcher.core.permissions.operator_volumes import OPERATOR_VOLUMES
from swarmbus.features.applications.core.follow_messages import RETRY_BRANCH
from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.core.stored import RECORDS
from swarmbus.features.databases.messages import UPDATE_DATABASE, UpdateDatabaseRequest
from swarmbus.features.databases.records import ArchiveOrigin, Database, EmptyOrigin, Engine, Runtime
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages import control, sign_ins
from swarmbus.kit.messages.exec import OPEN, ExecSource, ReadFiles, RunCommand
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.messages.releases import REPORT_REJECTION, SAVE_BUILD, START_RELEASE
from swarmbus.kit.messages.stored_operations import CANCEL_OPERATION, START_OPERATION
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.apps.stored import decode_app, get_app_name
from swarmbus.kit.model.extensions import APPS_KIND
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    LocalVolume,
    Network,
    Object,
    Secret,
    Service,
    SpecVersion,
    Task,
    UpdateStatus,
)
from swarmbus.kit.model.security.stored_logins import build_login_secret, get_login_scope
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    ConfigReference,
    ConfigSpec,
    DriverConfig,
    FileTarget,
    Mount,
    NetworkSpec,
    Replicated,
    SecretReference,
    SecretSpec,
)
from swarmbus.kit.model.states import MountType, UpdateState
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from tests.support.components.user_requests import (
    OPERATOR,
    SITE_OPERATOR,
    Manager,
    annotate,
    build_account,
    build_spec,
    build_state,
    list_objects,
    send,
)
from tests.support.fakes.registry import credentials
from tests.support.inputs.changed_fields import changed_fields
from tests.support.running import run_async
from tests.support.seeds import SEED
from tests.support.simulated.convergence import a_node

VIEWER = replace(OPERATOR, name="vera", role=UserRole.VIEWER)
PASSWORDS = b"ada:$2y$05$" + b"a" * 53
RELEASE_WRITES = (START_RELEASE, RETRY_BRANCH, SAVE_BUILD, REPORT_REJECTION)
OPERATION_WRITES = (START_OPERATION, CANCEL_OPERATION)
"""An operation also runs as its user. ``test_stored_operations.py`` checks these methods."""
SIGN_IN_WRITES = (sign_ins.CREATE_LINK, sign_ins.REDEEM_LINK, sign_ins.REVOKE_SESSIONS)
WRITES = [
    each
    for each in METHODS
    if (getattr(each, "is_write", False) or each is OPEN)
    and each not in (*RELEASE_WRITES, *OPERATION_WRITES, *SIGN_IN_WRITES)
]
"""A release changes objects only through the other methods, as its user. ``test_release_outcomes.py`` checks that."""
OPERATOR_WRITES = [each for each in WRITES if MINIMUM_ROLE.get(each.name, UserRole.ADMIN) is not UserRole.ADMIN]

PROTECTED = {"ops_panel", "site_login", "site_sso", "site_users", "site_agent", "site_missing"}
"""The names of the protected objects. ``ops_panel`` trusts ``site_login``, which trusts ``site_sso``."""
NAMES = sorted({*PROTECTED, "site_web", "site_unused", "shop_web", "shop_unused", "site_new", "shop_new"})


def use_objects(name: str) -> dict[str, Any]:
    return {
        "secrets": (SecretReference(secret_id=name, secret_name=name, target=FileTarget(name="secret")),),
        "configs": (ConfigReference(config_id=name, config_name=name, target=FileTarget(name="config")),),
        "mounts": (Mount(type=MountType.VOLUME, source=name, target="/data"),),
    }


def build_service(name: str, port: str, **container: Any) -> Service:
    """Return a service that uses the secret, config, and volume with its own name."""
    spec = build_spec(name, port, **use_objects(name), **container)
    status = UpdateStatus(state=UpdateState.COMPLETED if container else UpdateState.UPDATING)
    previous = replace(spec, metrics={"old": "true"})
    return Service(
        id=name, spec=spec, spec_version=2, previous_spec=previous, previous_spec_version=1, update_status=status
    )


def build_database(name: str) -> Database:
    instance = definitions.build_instance(name, Engine.POSTGRES, 17, "0a")
    stack = name.partition("_")[0]
    database = Database(name=name, stack=stack, engine=Engine.POSTGRES, instance=instance, port=30600)
    return replace(database, is_confined=True, has_network=True)


def generate_database_requests(name: str) -> Iterator[UpdateDatabaseRequest]:
    """Yield requests to create a database: an empty one, and a copy of a protected volume and of another stack's."""
    database, runtime = build_database(name), Runtime(image="")
    yield UpdateDatabaseRequest(database=database, runtime=runtime, origin=EmptyOrigin())
    for volume in ("site_sso", "shop_web"):
        yield UpdateDatabaseRequest(database=database, runtime=runtime, origin=ArchiveOrigin(archive_volume=volume))


def build_cluster() -> Iterator[Object]:
    yield from map(build_account, (OPERATOR, SITE_OPERATOR, VIEWER))
    yield from map(a_node, ("n1", "n2"))
    yield build_service("ops_panel", "8001,forward-auth=site_login:80", capability_add=("ALL",))
    yield build_service("site_login", "8002,forward-auth=site_sso:80")
    yield build_service("site_sso", "8003,basic-auth=site_users,error-page=site_users")
    yield build_service("site_agent", "8004,forward-auth=site_missing:80", devices=("/dev/null",))
    yield build_service("site_web", "8005,http")
    yield build_service("shop_web", "8006,http")
    for name in (each for each in NAMES if not each.endswith(("_new", "_missing"))):
        yield Secret(id=name, spec=SecretSpec(annotations=annotate(name), data=PASSWORDS))
        yield Config(id=name, spec=ConfigSpec(annotations=annotate(name), data=PASSWORDS))
        yield LocalVolume(id=f"n1/docker/{name}", node_id="n1", held=HeldVolume(name=name, engine="docker"), kept=True)
    for name in ("site_unused", "shop_unused"):
        yield Network(id=name, spec=NetworkSpec(annotations=annotate(name), driver=DriverConfig(name="overlay")))
    for database in map(build_database, ("site_new", "shop_new")):
        for name in definitions.list_secret_names(database.name):
            yield Secret(id=name, spec=SecretSpec(annotations=specs.build_annotations(database, name), data=b"x"))
        annotations = specs.build_annotations(database, definitions.get_network_name(database.name))
        yield Network(
            id=annotations.name, spec=NetworkSpec(annotations=annotations, driver=DriverConfig(name="overlay"))
        )


LOGINS = [
    Secret(id=f"login-{registry}-{stack}", spec=build_login_secret(registry, stack, credentials()))
    for registry, stack in product(("docker.io", "ghcr.io"), ("site", "shop", ""))
]
OBJECTS = list_objects(build_state(*build_cluster(), *LOGINS))


def is_protected(kind: type, name: str) -> bool:
    kinds = {"site_missing": (Service,), "site_users": (Secret, Config)}.get(
        name, (Service, Secret, Config, LocalVolume)
    )
    return name in PROTECTED and kind in kinds


def generate_requests(method: Any, name: str, objects: Sequence[Object]) -> Iterator[Any]:
    """Yield requests for the object with this name, with at most one flag each. A new request field needs values here."""
    if method is UPDATE_DATABASE:
        yield from generate_database_requests(name)
        return
    noun = method.name.rpartition("_")[2]
    matching = (each for each in objects if type(each).__name__.lower() == noun and getattr(each, "name", "") == name)
    stored = next((each for each in matching if not getattr(each, "superseded_by", None)), None)
    labeled = replace(annotate(name), labels={**annotate(name).labels, "team": "web"})
    annotations = (labeled, replace(annotate("site_x"), name=name), replace(annotate("shop_x"), name=name))
    spec = stored.spec if isinstance(stored, Service) else build_spec(name)
    choices = {
        "service": [
            *(replace(spec, annotations=each) for each in annotations),
            replace(spec, mode=Replicated(replicas=2)),
        ],
        "secret": [SecretSpec(annotations=each, data=PASSWORDS) for each in annotations],
        "config": [ConfigSpec(annotations=each, data=PASSWORDS) for each in annotations],
        "network": [NetworkSpec(annotations=each) for each in annotations],
    }
    values = {
        **{f"{kind}_id": [name] for kind in ("service", "task", "secret", "config", "network")},
        "name": [name],
        "services": [(name,)],
        "skipped": [(), (name,)],
        "node": ["n1", "n2"],
        "registry": ["docker.io", "ghcr.io"],
        "stack": [name.partition("_")[0], ""],
        "registry_auth": [credentials()],
        "version": [0 if stored is None else stored.meta.version],
        "spec": choices.get(noun, []),
        "change": [AppChange.of_variables({"A": "1"})],
        "revision": [None],
        "source": [
            None,
            *(ExecSource(task_id=other, act=RunCommand(argv=("sh",))) for other in ("shop_web", "site_sso")),
        ],
        "data": [PASSWORDS + b"\n"],
        "act": [RunCommand(argv=("sh",)), ReadFiles(path="/")],
    }
    defaults = {"order_id", "request_id", "known_features", "dropped_protections", "at_once"}
    varied = [each.name for each in fields(method.request) if each.type is not bool and each.name not in defaults]
    requests = [
        method.request(**dict(zip(varied, each, strict=True))) for each in product(*(values[n] for n in varied))
    ]
    yield from requests
    for flag in (each for each in fields(method.request) if each.type is bool):
        yield replace(requests[-1], **{flag.name: not flag.default})


def without_size(obj: Any) -> Any:
    """Return the part of a protected object that no operator may change."""
    if not isinstance(obj, Service):
        return obj
    return replace(obj.spec, mode=Replicated(), autoscale=None, task=replace(obj.spec.task, force_update=0))


def assert_only_permitted_changes(user: User, before: Sequence[Object], after: Sequence[Object]) -> None:
    old, new = ({(type(each), each.id): each for each in objects} for objects in (before, after))
    names = {each.service_id: each.annotations.name for each in after if isinstance(each, SpecVersion)}
    for key in (each for each in old | new if old.get(each) != new.get(each)):
        obj = new.get(key) or old[key]
        if service_id := OPERATOR_VOLUMES.get_key(obj):  # The leader records an operator's change to a service.
            assert old.get((Service, service_id)) != new[Service, service_id], key
            assert not is_protected(Service, new[Service, service_id].name), key
            continue
        if name := DROPPED_GRANTS.get_key(obj):
            assert not is_protected(Service, name), key
            assert not user.stacks or name.startswith("site_"), key
            continue
        if server_id := RECORDS.get_key(obj):
            assert not is_protected(Service, new[Service, server_id].name), key
            assert not user.stacks or RECORDS.decode(obj).spec.stack == "site", key
            continue
        if isinstance(obj, Secret) and (scope := get_login_scope(obj)):
            assert scope[1] == "site" or (scope[1] and not user.stacks), key
            assert scope != ("docker.io", "site"), "a protected service pulls with this login"
            continue
        if isinstance(obj, Cluster):  # The first change to an application finishes the store's migration.
            assert replace(obj, meta=old[key].meta, migrated=0) == old[key]
            continue
        if app := get_app_name(obj):
            assert app == "site" or not user.stacks, key
            assert not any(entry.is_approved for entry in decode_app(obj).entries.values()), key
            continue
        if (
            key
            in {
                (Extension, APPS_KIND),
                (Extension, "swarmbus-databases"),
                (Extension, "swarmbus-operator-volumes"),
                (Extension, "swarmbus-dropped-grants"),
            }
            and key not in old
        ):
            continue
        assert isinstance(obj, Service | Task | SpecVersion | Secret | Config | Network | LocalVolume), key
        name = names[obj.service_id] if isinstance(obj, Task | SpecVersion) else obj.name
        if user.stacks:
            assert name.startswith("site_"), key
            assert "shop" not in repr(obj), key
        if is_protected(type(obj), name):
            assert without_size(old.get(key)) == without_size(new.get(key)), (user.name, key)
        elif isinstance(obj, Service):
            assert not any(is_protected(LocalVolume, each.source) for each in obj.spec.task.container.mounts)


async def check_invariants(method: Any, request: Any, objects: Sequence[Object]) -> list[Object] | None:
    """Send a request as each user. Return the resulting objects if it is accepted from the stack's operator."""
    results, manager = [], None
    # The leader uses the stored account, so the last two requests show that it doesn't rely on the gateway's checks.
    for user, in_gateway in (
        (SITE_OPERATOR, SITE_OPERATOR),
        (OPERATOR, OPERATOR),
        (SITE_OPERATOR, replace(SITE_OPERATOR, stacks=())),
        (VIEWER, replace(VIEWER, role=UserRole.OPERATOR)),
    ):
        if manager is None:
            manager = Manager(build_state(*objects))
        before = list_objects(manager.state)
        is_accepted = await manager.is_accepted(in_gateway, method, request)
        after = list_objects(manager.state)
        results.append(after if is_accepted else None)
        if after != before:
            assert is_accepted, request
            assert user is not VIEWER, request
            assert_only_permitted_changes(user, before, after)
            manager = None
        if is_accepted and method is OPEN:
            assert user is not VIEWER, request
            for command in filter(None, (request, request.source)):
                assert not is_protected(Service, command.task_id), request
                assert not user.stacks or command.task_id.startswith("site_"), request
    assert results[0] is None or results[1] is not None, f"only the stack's operator may send {request}"
    return results[0]


def count_accepted(method: Any, requests: Sequence[Any]) -> int:
    async def scenario() -> int:
        return sum([await check_invariants(method, each, OBJECTS) is not None for each in requests])

    return run_async(scenario())


@pytest.mark.parametrize("method", WRITES, ids=lambda method: method.name)
def test_write_method_changes_no_protected_object_and_no_other_stack(method: Any) -> None:
    if method in OPERATOR_WRITES:
        requests = [each for name in NAMES for each in generate_requests(method, name, OBJECTS)]
        assert 0 < count_accepted(method, requests) < len(requests)
    else:
        for user in (VIEWER, OPERATOR, SITE_OPERATOR):
            with pytest.raises(PermissionDenied):
                send(user, method, b"")


@pytest.mark.parametrize(
    ("name", "accepted_min"), [("site_web", 30), ("site_sso", 1), ("site_agent", 1), ("shop_web", 0)]
)
def test_update_of_any_spec_field_changes_no_protected_object_and_no_other_stack(name: str, accepted_min: int) -> None:
    stored = build_state(*OBJECTS).services[name]
    requests = [control.build_spec_update(stored, spec) for _, spec in changed_fields(stored.spec)]
    assert accepted_min <= count_accepted(control.UPDATE_SERVICE, requests) < len(requests) - 10


@pytest.mark.parametrize(
    ("user", "name"), [*product((VIEWER, OPERATOR, SITE_OPERATOR), ("", VIEWER.name, OPERATOR.name))]
)
def test_sign_in_write_changes_only_own_record(user: User, name: str) -> None:
    async def scenario() -> None:
        manager = Manager(build_state(*OBJECTS))
        before = list_objects(manager.state)
        is_own = name in {"", user.name}
        assert await manager.is_accepted(user, sign_ins.CREATE_LINK, sign_ins.CreateLinkRequest(user=name)) is is_own
        revocation = sign_ins.RevokeSessionsRequest(user=name or user.name)
        assert await manager.is_accepted(user, sign_ins.REVOKE_SESSIONS, revocation) is is_own
        assert not await manager.is_accepted(user, sign_ins.REDEEM_LINK, sign_ins.RedeemLinkRequest(code="unknown"))
        changed = {each.id for each in list_objects(manager.state) if each not in before}
        assert changed == ({"swarmbus-sign-ins", f"swarmbus-sign-ins:{user.name}"} if is_own else set())

        link = await manager.send(OPERATOR, sign_ins.CREATE_LINK, sign_ins.CreateLinkRequest())
        await manager.send(OPERATOR, sign_ins.REDEEM_LINK, sign_ins.RedeemLinkRequest(code=link.code))
        listed = await manager.send(user, sign_ins.LIST_SESSIONS, sign_ins.ListSessionsRequest())
        assert len(listed.sessions) == (user is OPERATOR)

    run_async(scenario())


def test_new_service_uses_no_protected_volume_and_no_object_of_other_stack() -> None:
    specs = [build_spec("site_new", **{key: value}) for name in NAMES for key, value in use_objects(name).items()]
    for name, option in product(NAMES, ("basic-auth={}", "error-page={}", "forward-auth={}:80")):
        specs.append(build_spec("site_new", f"9000,{option.format(name)}"))
    requests = [control.CreateServiceRequest(spec=each) for each in specs]
    assert 20 <= count_accepted(control.CREATE_SERVICE, requests) < len(requests) - 20


def test_sequence_of_writes_changes_no_protected_object_and_no_other_stack() -> None:
    async def scenario() -> None:
        rng, objects, outcomes = random.Random(SEED), OBJECTS, Counter[bool]()
        while min(outcomes[True], outcomes[False]) < 25:
            assert outcomes.total() < 2000, outcomes
            method = rng.choice(OPERATOR_WRITES)
            request = rng.choice(list(generate_requests(method, rng.choice(NAMES), objects)))
            result = await check_invariants(method, request, objects)
            outcomes[result is not None] += 1
            objects = result or objects

    run_async(scenario())
