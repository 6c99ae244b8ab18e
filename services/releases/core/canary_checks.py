"""Applies a release's port checks to a canary that has had too little traffic, and compares it with a stable task."""

from __future__ import annotations

from collections.abc import Sequence
from http import HTTPStatus

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_responses import HttpResult, Reach
from swarmbus.kit.model.published_addresses import PublishedAddress, list_published_addresses
from swarmbus.kit.model.releases.canary_results import CheckOutcome, CheckResult
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.state.state import StoreState
from swarmbus.releases.core.rollout import limits


def list_canary_ports(state: StoreState, service: Service, plan: ReleasePlan) -> list[tuple[PublishedAddress, str]]:
    """Return the addresses to check, with their paths. A check goes straight to a task, so it covers host mode too."""
    if service.endpoint is None:
        return []
    ingress = [each for each in service.endpoint.ports if each.publish_mode is PublishMode.INGRESS]
    on_hosts = [
        replace(each, publish_mode=PublishMode.INGRESS, published_port=each.published_port or each.target_port)
        for each in service.spec.endpoint.ports
        if each.publish_mode is PublishMode.HOST
    ]
    service = replace(service, endpoint=replace(service.endpoint, ports=(*ingress, *on_hosts)))
    addresses = list_published_addresses(service, list(state.nodes.values()), plan.public_hosts)
    return limits.list_checked_ports(list(addresses), service.spec, plan)


def get_retry_period(
    service: Service, plan: ReleasePlan, canary: HttpResult | None, stable: HttpResult | None
) -> float:
    """Return the seconds for which a check with this result is repeated. None is a check that wasn't relayed."""
    if canary is None:
        return limits.get_deadline(service.spec, plan)
    if not canary.is_error or (stable is not None and stable.is_error):
        return 0.0
    if canary.may_be_starting or canary.is_timed_out:
        return limits.get_deadline(service.spec, plan)
    return limits.get_error_limit(service.spec)


def judge_port(address: PublishedAddress, canary: HttpResult | None, stable: HttpResult | None) -> CheckResult:
    """Compare one port of a canary task with the same port of a stable task."""
    if canary is None or not canary.is_conclusive:
        outcome = CheckOutcome.UNCLEAR if canary is None else CheckOutcome.SKIPPED
        return CheckResult(outcome, "its check could not be sent")
    text = _describe(address, canary)
    before = stable if stable is not None and stable.is_conclusive else None
    if before is not None and canary.reach < before.reach and not before.is_error:
        return CheckResult(CheckOutcome.FAILED, f"{text}, unlike with the stable version")
    if canary.is_error:
        is_unused = before is not None and before.reach is canary.reach is Reach.REFUSED
        return CheckResult(CheckOutcome.SKIPPED if is_unused and not address.is_http else CheckOutcome.UNCLEAR, text)
    if canary.rejected_host and not canary.allows_node_address:
        return CheckResult(CheckOutcome.UNCLEAR, f"{text}, because the application rejects the host name")
    # As in the analysis of traffic, a new 4xx status can be intended, so it is for a user to judge.
    had_page = before is not None and 0 < before.status < HTTPStatus.BAD_REQUEST
    if had_page and canary.status >= HTTPStatus.BAD_REQUEST:
        return CheckResult(CheckOutcome.UNCLEAR, f"{text}, unlike with the stable version")
    return CheckResult(CheckOutcome.PASSED, text)


def combine_results(results: Sequence[CheckResult]) -> CheckResult:
    """Return the result that decides among those of all ports and tasks."""
    if not results:
        return CheckResult(CheckOutcome.SKIPPED, "its check is turned off")
    return max(results, key=lambda each: each.outcome)


def _describe(address: PublishedAddress, result: HttpResult) -> str:
    """Describe a result for the service's status. Viewers read that, so it has no query and no text from the task."""
    if result.status:
        return f"GET {result.path.partition('?')[0][:100]} returned {result.status}"
    return f"port {address.port.target_port} {'accepts connections' if result.is_accepted else 'does not respond'}"
