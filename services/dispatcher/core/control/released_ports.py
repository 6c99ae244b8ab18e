"""Remembers the protected ports that a stack's services have released, so that a renamed service can't expose them.

``docker stack deploy --prune`` removes a service and creates its successor in separate requests. A service counts as a
successor if it is in the same stack, and takes the port either soon after, or with the same name or image repository.
Applications and databases aren't recorded, because their own commands change them.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import accumulate, chain
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.kit.messages.control import (
    ALL_PROTECTIONS,
    CreateServiceRequest,
    RemoveServiceRequest,
    UpdateServiceRequest,
)
from swarmbus.kit.model.extensions import RELEASED_PORTS_KIND
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.port_protections import (
    ProtectionChange,
    build_removal_error,
    format_protections,
    is_taken_over,
    list_enforced_ports,
    list_protections_lost_in_move,
)
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.syntax.image_names import identify_repository
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.state.transaction import Op, build_remove_op, build_write_op
from swarmbus.kit.state.view import StoreView

DEPLOYMENT_S: Final = 300.0
"""For this long, any service of the stack counts as a successor."""
RETENTION_S: Final = 7 * 86400.0
RECORDS_MAX: Final = 100
"""The number of records that a stack retains, newest first. They are outside any quota."""
RECORD_BYTES_MAX: Final = 128 << 10
REMOVALS_MAX: Final = 20
"""The number of expired records that one request removes."""


class ReleasedPort(Value):
    stack: str
    service: str
    repository: str
    released_at: float
    port: PortConfig


RELEASED_PORTS: Final = RecordKind(
    RELEASED_PORTS_KIND, "protected ports that services released, by service ID", tuple[ReleasedPort, ...]
)


def track_released_ports(view: StoreView, request: object, result: RequestResult, now: float) -> RequestResult:
    """Add the writes that record or remove released ports. Raises FailedPrecondition if one would lose a protection."""
    service = result.obj
    is_change = isinstance(request, CreateServiceRequest | UpdateServiceRequest | RemoveServiceRequest)
    if not is_change or not result.ops or not isinstance(service, Service) or not get_stack_name(service):
        return result
    old = view.services.get(service.id)
    before = [] if old is None else list_enforced_ports(old.spec)
    after = [] if isinstance(request, RemoveServiceRequest) else list_enforced_ports(service.spec)
    if before == after or is_app_process(service.spec) or get_data_store_name(service.spec.annotations):
        return result
    records = {key: _read(view, key) for key in map(RELEASED_PORTS.get_key, view.resources.values()) if key}
    stack = get_stack_name(service)
    own = {key: ports for key, ports in records.items() if ports and ports[0].stack == stack}
    if not (isinstance(request, UpdateServiceRequest) and request.drops_protections):
        confirmed = request.dropped_protections if isinstance(request, CreateServiceRequest) else ()
        others = [each for key in own if key != service.id for each in own[key] if is_taken_over(each.port, after)]
        _check_successor(service, others, confirmed, now)
    released = () if old is None else _list_released_ports(old, before, now)
    own[service.id] = (*released, *own.get(service.id, ()))
    wanted = {key: tuple(x for x in ports if not is_taken_over(x.port, after)) for key, ports in own.items()}
    newest = sorted(filter(wanted.get, wanted), key=lambda key: -wanted[key][0].released_at)
    expired = [key for key, ports in records.items() if not ports or now - ports[0].released_at >= RETENTION_S]
    wanted |= dict.fromkeys([key for key in (*newest[RECORDS_MAX:], *expired) if key != service.id][:REMOVALS_MAX], ())
    ops = (*_build_writes(view, key, ports) for key, ports in wanted.items())
    return replace(result, ops=(*result.ops, *ops))


def _check_successor(service: Service, released: list[ReleasedPort], confirmed: Container[str], now: float) -> None:
    lost: dict[str, list[ProtectionChange]] = {}
    repository = _get_repository(service)
    for each in released:
        is_same = each.service == service.name or (repository and each.repository == repository)
        is_recent = now - each.released_at < (RETENTION_S if is_same else DEPLOYMENT_S)
        if is_recent and (changes := list_protections_lost_in_move([each.port], service.spec)):
            lost.setdefault(each.service, []).extend(changes)
    removed = list(chain.from_iterable(lost.values()))
    if ALL_PROTECTIONS not in confirmed and any(each.option not in confirmed for each in removed):
        raise build_removal_error(f"{' and '.join(lost)}, which moves to {service.name}", removed)


def _list_released_ports(old: Service, ports: list[PortConfig], now: float) -> Iterator[ReleasedPort]:
    stack, repository = get_stack_name(old), _get_repository(old)
    for port in ports:
        if port.published_port and format_protections(port):
            yield ReleasedPort(stack=stack, service=old.name, repository=repository, released_at=now, port=port)


def _get_repository(service: Service) -> str:
    return identify_repository(service.spec.task.container.image)


def _read(view: StoreView, key: str) -> tuple[ReleasedPort, ...]:
    return RELEASED_PORTS.read(view, key) or ()


def _build_writes(view: StoreView, key: str, ports: tuple[ReleasedPort, ...]) -> Iterator[Op]:
    stored = RELEASED_PORTS.find(view, key)
    sizes = accumulate(len(msgspec.json.encode(each)) for each in ports)
    fitting = tuple(each for each, size in zip(ports, sizes, strict=True) if size <= RECORD_BYTES_MAX)
    if not fitting and stored is not None:
        yield build_remove_op(stored)
    elif fitting != _read(view, key):
        for each in RELEASED_PORTS.build(view, key, fitting):
            yield build_write_op(each)
