"""Every list and mapping in a spec has a limit. The cases are generated from the spec types."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from msgspec import inspect
from msgspec.structs import replace

from swarmbus.dispatcher.core.control import backup
from swarmbus.dispatcher.core.control.networks import create_network
from swarmbus.dispatcher.core.control.secrets_configs import (
    create_secret_or_config,
    rotate_secret_or_config,
    update_secret_or_config,
)
from swarmbus.dispatcher.core.control.services import create_service
from swarmbus.dispatcher.core.control.volumes import create_volume
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import CreateServiceRequest
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.model import specs
from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.model.validation.list_limits import ITEMS_MAX, LONG_LISTS, STRICT_LISTS, list_limit_problems
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import create
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.unvalidated_services import store_unvalidated

CREATE: dict[type, Any] = {
    specs.ServiceSpec: lambda spec: create_service(StoreState(), CreateServiceRequest(spec=spec), "id", 0.0),
    specs.SecretSpec: lambda spec: create_secret_or_config(StoreState(), SECRETS, spec, "", "id"),
    specs.ConfigSpec: lambda spec: create_secret_or_config(StoreState(), CONFIGS, spec, "", "id"),
    specs.NetworkSpec: lambda spec: create_network(StoreState(), CreateNetworkRequest(spec=spec), "id"),
    VolumeSpec: lambda spec: create_volume(StoreState(), spec, "", "id"),
}


def find_lists(kind: inspect.Type) -> Iterator[tuple[str, ...]]:
    """Yield the field names that lead to each list or mapping in a type."""
    match kind:
        case inspect.StructType():
            yield from ((field.name, *rest) for field in kind.fields for rest in find_lists(field.type))
        case inspect.UnionType():
            yield from (path for each in kind.types for path in find_lists(each))
        case inspect.CollectionType(item_type=item) | inspect.DictType(value_type=item):
            yield ()
            yield from find_lists(item)


def build(kind: Any, path: tuple[str, ...], count: int, number: int = 1) -> Any:
    """Return a value whose list at ``path`` has ``count`` items."""
    numbers = range(1, 2 if path else count + 1)
    match kind:
        case inspect.StructType():
            fields = {each.name: build(each.type, (), 0, number) for each in kind.fields if each.required}
            fields |= {each.name: build(each.type, path[1:], count) for each in kind.fields if (each.name,) == path[:1]}
            return kind.cls(**fields)
        case inspect.UnionType():
            return build(next(each for each in kind.types if path in find_lists(each)), path, count)
        case inspect.CollectionType():
            return tuple(build(kind.item_type, path, count, each) for each in numbers)
        case inspect.DictType():
            return {f"k{each}": build(kind.value_type, path, count) for each in numbers}
        case inspect.EnumType():
            return next(iter(kind.cls))
    return f"v{number}" if isinstance(kind, inspect.StrType) else number


@pytest.mark.parametrize(
    ("kind", "path"),
    [
        pytest.param(kind, path, id=".".join((kind.cls.__name__, *path)))
        for kind in inspect.multi_type_info(CREATE)
        for path in find_lists(kind)
    ],
)
def test_list_is_cheap_to_validate_at_its_limit_and_rejected_above_it(kind: Any, path: tuple[str, ...]) -> None:
    limit = {**LONG_LISTS, **STRICT_LISTS}.get(path[-1], ITEMS_MAX)
    full = build(kind, path, limit)
    assert not list_limit_problems(full)
    started = time.thread_time()
    with suppress(InvalidArgument):  # The generated items can be invalid for other reasons.
        CREATE[kind.cls](full)
    assert time.thread_time() - started < 5
    with pytest.raises(InvalidArgument, match=f"{path[-1]}: must have at most {limit} values"):
        CREATE[kind.cls](build(kind, path, limit + 1))


def with_port_labels(ports: int = 1, **counts: int) -> specs.ServiceSpec:
    labels = {
        f"swarmbus.ingress.80.{option}": ",".join(f"{'/' * (option == 'path')}a{each}" for each in range(count))
        for option, count in counts.items()
    }
    endpoint = specs.EndpointSpec(ports=(specs.PortConfig(target_port=80),) * ports)
    return a_service_spec(annotations=specs.Annotations(name="web", labels=labels), endpoint=endpoint)


@pytest.mark.parametrize(
    ("accepted", "rejected", "reason"),
    [
        (with_port_labels(host=1000), with_port_labels(host=1001), "1000 values"),
        (with_port_labels(20, sni=1000), with_port_labels(21, sni=1000), "values in total"),
        (with_port_labels(10, host=100, path=100), with_port_labels(11, host=100, path=100), "combinations"),
        (with_port_labels(100, host=1), with_port_labels(100, **{"a" * 20_000: 1}), "with these labels"),
    ],
)
def test_list_limits_cover_port_labels_and_products(accepted: Any, rejected: Any, reason: str) -> None:
    assert not find_service_errors(accepted)
    assert reason in find_service_errors(rejected)[0].reason


def test_largest_udp_port_range_is_valid() -> None:
    numbers = range(10_000, 10_000 + LONG_LISTS["ports"])
    ports = tuple(specs.PortConfig(target_port=n, published_port=n, protocol=specs.Protocol.UDP) for n in numbers)
    assert not find_service_errors(a_service_spec(endpoint=specs.EndpointSpec(ports=ports)))


def test_stored_service_above_list_limit_works_until_list_grows() -> None:
    swarm, restored = MemorySwarm(), MemorySwarm(seed=2)
    store_unvalidated(swarm, with_port_labels(host=1500))
    swarm.scale("web", 2)
    with pytest.raises(InvalidArgument, match="at most 1000"):
        swarm.update_service("web", with_port_labels(host=1501))
    swarm.update_service("web", with_port_labels(host=1400))
    swarm.update_service("web", rollback=True)
    swarm.settle()
    assert swarm.running()
    for part in backup.split_into_batches(backup.objects_to_back_up(swarm.state, swarm.state.take_snapshot())):
        restored.write(*backup.plan_backup_restore(restored.state, part)[0].ops)
    assert restored.service().spec == swarm.service().spec


def test_stored_config_above_label_limit_works_until_labels_grow() -> None:
    swarm, labels = MemorySwarm(), {f"k{each}": "" for each in range(6000)}
    spec = specs.ConfigSpec(annotations=specs.Annotations(name="page", labels=labels), data=b"1")
    version = swarm.write(create(Config(id="page", spec=spec))).version
    rotate_secret_or_config(swarm.state, CONFIGS, "page", b"2", "", "next", 0.0)
    update_secret_or_config(swarm.state, CONFIGS, "page", version, spec)
    grown = replace(spec, annotations=replace(spec.annotations, labels=labels | {"more": ""}))
    with pytest.raises(InvalidArgument, match="at most 5000"):
        update_secret_or_config(swarm.state, CONFIGS, "page", version, grown)


def test_many_warnings_do_not_hide_validation_errors() -> None:
    placement = specs.Placement(constraints=tuple(f"unknown{each}!=a" for each in range(600)))
    spec = a_service_spec(replicas=-1, task=specs.TaskSpec(driver="fake", placement=placement))
    assert [each.path for each in find_service_errors(spec)] == ["mode.replicas"]
