"""Divides the route table, the gateways' listeners, and the port ranges among stacks, with a reserve for admins.

Invariant: a write is rejected only for a pool whose usage it increases.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from math import inf
from typing import Final

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.routing.routes import CONFIG_BYTES_MAX
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking import route_costs as costs
from swarmbus.kit.model.objects import Config, Secret, Service, get_stack_name
from swarmbus.kit.model.security.claims import Claims
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table
from swarmbus.kit.state.transaction import Action
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs

POOLS: Final = {
    costs.BYTES: (3 << 20, 12 << 20, CONFIG_BYTES_MAX),
    costs.LISTENERS: (5000, 20_000, inf),
    costs.DYNAMIC: (1024, 2500, inf),
    costs.BACKENDS: (25_000, 75_000, inf),
    costs.NODE_PORTS: (2500, 7500, inf),
}
"""The limits of each pool: a stack's share, the total for an operator's write, and the total for an admin's write."""
MISSING_OBJECT_BYTES: Final = 8 << 10
"""The space that is reserved for a certificate that hasn't been issued yet."""
_Usage = defaultdict[str, costs.RouteCost]


def may_increase_port_usage(state: StoreState, result: RequestResult) -> bool:
    new = result.obj
    if not isinstance(new, Service | Secret | Config) or all(op.action is Action.REMOVE for op in result.ops):
        return False
    if not isinstance(new, Service):
        key = (TABLE_OF[type(new)], new.name.lower())
        return any(key in get_stored_cost(state, each) for each in state.services.values())
    old, cost = state.services.get(new.id), _compute_peak_cost(new)
    if old is not None and get_stack_name(old) == get_stack_name(new):
        cost -= get_stored_cost(state, old)
    return bool(cost)


def check_port_shares(state: StoreState, result: RequestResult, user: User | None) -> None:
    """Raise FailedPrecondition if a write exceeds a share or a pool. All stacks of a limited user have one share."""
    if not may_increase_port_usage(state, result):
        return
    new = result.obj
    assert isinstance(new, Service | Secret | Config)
    before, after = measure_port_usage(state), measure_port_usage(state, new)
    check_port_usage(f"store {TABLE_OF[type(new)]} {new.name}", get_stack_name(new), user, before, after)


def check_port_usage(action: str, stack: str, user: User | None, before: _Usage, after: _Usage) -> None:
    stacks, patterns = before.keys() | after.keys(), () if user is None else user.stacks
    own = {each for each in stacks if each == stack or matches_any_stack(each, patterns)}
    for pool, (share, operator_total, admin_total) in POOLS.items():
        scopes = (
            ("your stacks" if patterns else "the stack", own, inf if user is None else share),
            ("the cluster", stacks, admin_total if user is None else operator_total),
        )
        for scope, names, limit in scopes:
            used, needed = (sum(usage[name][pool] for name in names) for usage in (before, after))
            if needed > max(limit, used):
                raise FailedPrecondition(
                    f"cannot {action}: the published ports of {scope} would use {needed:,} "
                    f"{pool[1]} (limit {limit:,}, in use {used:,}). Publish fewer ports, or see docs/reference/limits.md"
                )


def measure_port_usage(state: StoreState, written: Service | Secret | Config | None = None) -> _Usage:
    """Return each stack's usage after an object is written. The bytes include the copies of other objects."""
    services = {each.id: (each, get_stored_cost(state, each)) for each in state.services.values()}
    if isinstance(written, Service):
        services[written.id] = (written, _compute_peak_cost(written))
    usage: _Usage = defaultdict(Counter)
    for service, cost in services.values():
        usage[get_stack_name(service)].update(cost)
    node_list_bytes = sum(len(node) + 2 for node in state.nodes)
    sizes = _measure_largest_versions(state, written)
    for cost in usage.values():
        objects = (key for key in cost if key[0] in {Table.SECRET, Table.CONFIG})
        copied = sum(cost[key] * sizes.get(key, MISSING_OBJECT_BYTES) for key in objects)
        cost[costs.BYTES] += copied + cost[costs.NODE_LISTS] * node_list_bytes
        cost[costs.BACKENDS] += cost[costs.NODE_BACKENDS] * len(state.nodes)
    if services:
        owner, cost = max(services.values(), key=lambda each: each[1][costs.REDIRECT_BYTES])
        redirects = sum(each[costs.REDIRECTS] for each in usage.values())
        usage[get_stack_name(owner)][costs.BYTES] += redirects * cost[costs.REDIRECT_BYTES]
    return usage


def _measure_largest_versions(state: StoreState, written: Service | Secret | Config | None) -> costs.RouteCost:
    """Return the size of each secret and config in a route. A failed rotation can make any stored version current."""
    sizes: costs.RouteCost = Counter()
    for each in (*state.secrets.values(), *state.configs.values(), written):
        if isinstance(each, Secret | Config):
            key = (TABLE_OF[type(each)], each.name.lower())
            # A parsed htpasswd file can be a few percent larger than its text.
            sizes[key] = max(sizes[key], len(each.spec.data) * 21 // 20)
    return sizes


def _compute_peak_cost(service: Service) -> costs.RouteCost:
    """Return a cost that also covers an automatic rollback, which isn't checked."""
    cost: costs.RouteCost = Counter()
    for spec in current_and_rollback_specs(service):
        cost |= Claims(spec).costs
    return cost


def get_stored_cost(state: StoreState, service: Service) -> costs.RouteCost:
    if service.id not in state.ports.costs:
        state.ports.costs[service.id] = _compute_peak_cost(service)
    return state.ports.costs[service.id]
