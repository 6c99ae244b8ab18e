"""Decides whether a stack's operators can take over its services, with the leader's own permission rules."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from math import inf

from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.network_drivers import is_bridge
from swarmbus.kit.model.objects import Network, Object, Secret, Service, get_stack_name
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.one_off_spec import build_one_off_spec
from swarmbus.kit.model.security.app_sharing import (
    is_unconfined,
    names_loopback_server,
    with_shared_stack,
    without_previous_spec,
)
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import get_allowed_stack_patterns, matches_any_stack
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.driver_fields import NONE, SANDBOX
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, encode_object
from swarmbus.kit.state.transaction import Action, StoredObjectChange


def put_objects(state: StoreState, objects: Iterable[Object]) -> None:
    """Add objects to a client's copy of the state, or replace them."""
    changes = (
        StoredObjectChange(action=Action.CREATE, table=TABLE_OF[type(x)], id=x.id, object=encode_object(x))
        for x in objects
    )
    state.apply_committed_changes(state.version, tuple(changes), 0.0)


def select_database_objects(state: StoreState, app: str, specs: Collection[ServiceSpec]) -> list[Secret | Network]:
    """Return the unshared passwords and networks of the databases without a stack that only this application uses."""
    others = (each.spec for each in state.services.values() if get_stack_name(each) != app)
    taken = {link.name for spec in others for link in list_attachments(spec)}
    used = {use.secret_id for spec in specs for use in spec.task.container.secrets}
    names = {link.name for spec in specs for link in list_attachments(spec)} - taken
    # An operator can write the label of an attachment, so it counts only with the password that an admin has mounted.
    secrets = [x for x in state.secrets.values() if x.id in used and get_data_store_name(x.spec.annotations) in names]
    names = {get_data_store_name(each.spec.annotations) for each in secrets}
    found: list[Secret | Network] = [*secrets]
    found += (each for each in state.networks.values() if get_data_store_name(each.spec.annotations) in names)
    return [
        each
        for each in found
        if not get_stack_name(each)
        and not matches_any_stack(app, get_allowed_stack_patterns(each.spec.annotations.labels))
    ]


def list_obstacles(before: StoreState, app: str, specs: Mapping[ServiceId, ServiceSpec]) -> list[str]:
    """Return the reasons that services with these specs would stop working, stay admin-only, or reach other stacks."""
    state, objects = StoreState(), select_database_objects(before, app, specs.values())
    state.apply_committed_changes(0, tuple(before.iter_objects_as_creates()), 0.0)
    put_objects(state, (replace(without_previous_spec(before.services[x]), spec=spec) for x, spec in specs.items()))
    put_objects(state, (with_shared_stack(each, app) for each in objects if isinstance(each, Secret)))
    put_objects(state, (with_shared_stack(each, app) for each in objects if isinstance(each, Network)))
    operator = User(name="its user", role=UserRole.OPERATOR, public_key=b"", ends_at=inf, stacks=(app,))
    check, protection, found = PermissionCheck(operator, state), Protection(state), list[str]()
    for service in (state.services[each] for each in specs):
        if is_unconfined(old := before.services[service.id].spec):
            found += (f"{service.name} {each}" for each in _find_host_dependencies(state, old, service))
        if reason := protection.get_reason("service", service.name):
            found.append(f"{service.name} {reason}")
            continue
        # Unlike an update, a new service can't keep the objects of other stacks that an admin gave to the original.
        copy = build_one_off_spec(service, f"{app}_run", (), ())
        try:
            check.check_change(None, Service(id=ServiceId(""), spec=copy))
        except PermissionDenied as error:
            found.append(f"{service.name}: {error.message}")
        except InvalidArgument as error:
            names = {str(each.id): each.name for each in state.networks.values()}
            problems = (f"{x.path}: {names.get(x.value, x.value)}: {x.reason}" for x in error.problems)
            found.append(f"{service.name}: {'; '.join(problems) or error.message}")
    return found


def _find_host_dependencies(state: StoreState, old: ServiceSpec, new: Service) -> Iterator[str]:
    if (isolation := old.task.container.isolation) in {NONE, SANDBOX}:
        yield f"has the setting `isolation: {isolation}`, which the next deployment would restore"
    for use in new.spec.task.networks:
        if (network := state.networks.get(use.target)) and is_bridge(network):
            yield f"needs an overlay network, but {network.name} is a bridge"
    if old.task.networks:
        return
    others = (each.endpoint for each in state.services.values() if each.id != new.id and each.endpoint)
    published = {str(port.published_port) for each in others for port in each.ports}
    for name, value in parse_assignments(new.spec.task.container.env).items():
        if names_loopback_server(name, value, published):
            yield f"has the node's loopback address in {name}, which a confined process cannot reach"
