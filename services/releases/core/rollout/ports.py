"""Checks the published ports of one service, and decides which results fail its release.

A result fails a release only if it is worse than the previous version's, or if the user chose the check. Any other
problem is a warning. A check is repeated until its deadline, and only its last result counts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.ingress import WILDCARD
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.port_responses import (
    GUESS_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
    RETRY_S,
    HttpResult,
    Reach,
)
from swarmbus.kit.model.published_addresses import PublishedAddress, has_tls_port, list_published_addresses
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.releases.remedies import suggest_other_check
from swarmbus.kit.model.releases.verify_settings import get_verify_settings
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL
from swarmbus.kit.model.workloads.completion import has_health_check
from swarmbus.releases.core.rollout import limits
from swarmbus.releases.core.rollout.events import Action, Note, Probe
from swarmbus.releases.core.rollout.failures import PortFailure
from swarmbus.releases.core.rollout.limits import list_checked_ports

UNSENT_MAX_S: Final = 60.0
"""How long a check that the cluster can't send is retried, if its deadline is shorter."""
_HOST_NAME: Final = re.compile(r"[^:]*[a-z][^:]*")


HasAllowedHosts = Callable[[ServiceSpec], bool]
"""Returns whether a service's variables list the host names that it serves."""


class _Port:
    def __init__(self, address: PublishedAddress, path: str, before: Reach | None) -> None:
        self.address = address
        self.path = path
        self.before = before
        self.result: HttpResult | None = None
        self.task_id = TaskId("")
        self.sent_at: float | None = None
        """The time of the probe that is in progress."""
        self.result_sent_at = 0.0
        self.retry_at = 0.0
        self.has_noted_retry = False


class PortChecks:
    """The checks of one service. ``before`` has the previous version's results, by published port.

    ``is_new`` is set if the service has a version that no release has accepted yet. ``had_rejected_host`` is set if
    the previous version rejected the host of an address.
    """

    def __init__(
        self,
        service: Service,
        nodes: Sequence[Node],
        plan: ReleasePlan,
        before: Mapping[int, Reach],
        *,
        has_allowed_hosts: HasAllowedHosts,
        is_new: bool,
        had_rejected_host: bool = False,
    ) -> None:
        self._service = service
        self._plan = plan
        self._has_allowed_hosts = has_allowed_hosts
        self._is_new = is_new
        self._had_rejected_host = had_rejected_host
        self._addresses = list(list_published_addresses(service, nodes, plan.public_hosts))
        self._ports = [
            _Port(address, path, before.get(address.port.published_port))
            for address, path in list_checked_ports(self._addresses, service.spec, plan)
        ]
        self._deadline_s = limits.get_deadline(service.spec, plan)
        self._started_at: float | None = None
        self._turn = 0
        self.domains = service.spec.annotations.labels.get(DOMAINS_LABEL, "").split()
        """The hosts from ``app domain add``, which users can add before their DNS records and variables."""
        self.lacks_certificate = False

    @property
    def is_serving(self) -> bool:
        """Whether every checked port works. If none is checked, only a health check shows that a task listens."""
        results = [port.result for port in self._ports]
        if not results:
            return has_health_check(self._service.spec)
        return all(x is not None and x.is_conclusive and not x.problem for x in results)

    def record(self, now: float, probe: Probe, result: HttpResult | None) -> None:
        """Record the end of a probe. The result is None if it shows nothing about the version."""
        for port in self._ports:
            if port.address == probe.address and port.sent_at is not None:
                self._turn = self._turn + 1 if result is None else 0  # Try another task only if this one is cut off.
                if result is None and now - (self._started_at or 0.0) >= max(self._deadline_s, UNSENT_MAX_S):
                    result = port.result or HttpResult(
                        port.path, detail="its node didn't relay it", is_conclusive=False
                    )
                if result is not None:
                    port.result, port.task_id, port.result_sent_at = result, probe.task_id, port.sent_at
                port.sent_at, port.retry_at = None, now + RETRY_S * (result is None or result.is_error)

    def plan_probes(self, now: float, tasks: Sequence[TaskId], steady_at: float | None) -> Iterator[Action]:
        """Yield the probes that are due. ``steady_at`` is when the crash watch ended, after which each port is checked."""
        for port in (each for each in self._ports if tasks and each.sent_at is None):
            is_outdated = port.result is None or (steady_at is not None and port.result_sent_at < steady_at)
            if not (is_outdated or self._is_retried(port)) or now < port.retry_at:
                continue
            if self._started_at is None:
                self._started_at = now
            if port.result is not None and self._is_retried(port) and not port.has_noted_retry:
                port.has_noted_retry = True
                yield Note(f"{self._describe(port)}; retrying for up to {self._deadline_s:g} s")
            is_known = port.before in {Reach.SERVER_ERROR, Reach.RESPONDED} or Reach.CONNECTED in self._list_fatal(port)
            timeout_s = RESPONSE_TIMEOUT_S if is_known else GUESS_TIMEOUT_S
            port.sent_at = now
            timeout_s = min(timeout_s, limits.get_start_timeout(self._service.spec, self._plan) or timeout_s)
            yield Probe(tasks[self._turn % len(tasks)], port.address, port.path, timeout_s)

    def find_failure(self, *, can_retry: bool) -> PortFailure | None:
        """Return a result that fails the release, and that no retry can change."""
        for port in self._ports:
            if port.result is not None and self._is_fatal(port) and not (can_retry and self._is_retried(port)):
                return PortFailure(
                    port.task_id,
                    port.address.port.target_port,
                    port.result,
                    port.result_sent_at - (self._started_at or 0.0),
                    tuple(self._addresses),
                )
        return None

    def is_finished(self, steady_at: float) -> bool:
        """Return whether each port has its last result."""
        return all(
            port.result is not None and port.result_sent_at >= steady_at and not self._is_retried(port)
            for port in self._ports
        )

    def _is_retried(self, port: _Port) -> bool:
        result = port.result
        if result is None or not result.is_error or self._started_at is None:
            return False
        # The last result must come from a probe that started at the deadline, or one slow response would decide.
        if port.result_sent_at >= self._started_at + self._deadline_s:
            return False
        if self._is_fatal(port):
            return True
        # A port that may stay unused delays only its first release, and only if the service has nothing else to show.
        return (
            self._is_new
            and result.may_be_starting
            and port.before is None
            and not self._has_other(port, Reach.CONNECTED)
        )

    def _has_other(self, port: _Port, reach: Reach) -> bool:
        return any(each is not port and each.result and each.result.reach >= reach for each in self._ports)

    def _is_fatal(self, port: _Port) -> bool:
        assert port.result is not None, "the port was checked"
        if port.result.allows_node_address and (self._had_rejected_host or _HOST_NAME.fullmatch(port.address.host)):
            return False  # The visitors may use the node's address, and the host may serve only to administer it.
        if port.result.rejected_host and port.address.host in self.domains and WILDCARD not in port.address.host:
            olds = (each.old for each in self._plan.steps if each.old and each.name == self._service.name)
            had_domain = any(DOMAINS_LABEL in each.annotations.labels for each in olds)
            is_worse = had_domain or all(x.result and x.result.rejected_host for x in self._ports)
            return self._is_new and is_worse and not self._had_rejected_host
        if port.result.rejected_host:
            return self._is_new and _must_allow_host(port.address, self._service, self._plan, self._has_allowed_hosts)
        return port.result.is_error and port.result.reach in self._list_fatal(port)

    def _list_fatal(self, port: _Port) -> set[Reach]:
        """Return the results that fail the release."""
        fatal = {each for each in Reach if port.before is not None and each < port.before}
        if not port.path:
            return fatal
        no_response = {Reach.REFUSED, Reach.CONNECTED}
        if self._is_new and port.address.port.ingress.http is not None:
            fatal |= no_response
        is_own_path = bool(get_verify_settings(self._service.spec).path)
        is_own_code = self._is_new and self._plan.is_app and self._service.name in self._plan.built
        if is_own_path or is_own_code or self._plan.has_chosen_path:
            fatal.add(Reach.SERVER_ERROR)
            # Which ports serve HTTP is a guess, so one response is enough. Only a web server must not remain silent.
            if (is_own_path or port.address.is_http) and not self._has_other(port, Reach.SERVER_ERROR):
                fatal |= no_response if is_own_path or is_own_code else {Reach.REFUSED}
        return fatal

    def _describe(self, port: _Port) -> str:
        number = f" port {port.address.port.published_port}" if len(self._ports) > 1 or not port.path else ""
        return f"{self._service.name}{number}: {port.result}"

    def report(self) -> Iterator[str]:
        """Yield the last result of each check."""
        name = self._service.name
        if not self._ports and get_verify_settings(self._service.spec).path:
            yield f"warning: {name} publishes no TCP port, so the path in x-verify was not requested"
        if any(port.result is None for port in self._ports) and self._service.spec.autoscale is not None:
            yield f"warning: {name} got no test request, because autoscaling stopped its tasks"
        with_domain = {each.port.target_port for each in self._addresses if each.host in self.domains}
        for port in self._ports:
            is_numbered = port.address.port.target_port in with_domain and port.address.host not in self.domains
            if (result := port.result) is None or (is_numbered and not result.is_error):  # Visitors use the domain.
                continue
            is_good = result.is_accepted or 0 < result.status < HTTPStatus.BAD_REQUEST
            is_old = result.is_error and port.before == result.reach
            yield f"{'' if is_good else 'warning: '}{self._describe(port)}{', as before this release' if is_old else ''}"
            if self._lacks_https(result) and not self._plan.is_app:  # An application's last line has its remedy.
                yield f"warning: {name} requires HTTPS, so browsers can't open it on this port"
                yield "  hint: publish port 443 with `x-ingress: {host: NAME, tls: auto}`"
            yield from _list_hints(port.address, result, self._plan, is_old=is_old)

    def _lacks_https(self, result: HttpResult) -> bool:
        return result.needs_https and not has_tls_port(self._addresses)

    def list_addresses(self) -> Iterator[PublishedAddress]:
        """Yield the service's addresses, with the results of their checks."""
        for address in self._addresses:
            result = next((port.result for port in self._ports if port.address == address), None)
            if self.lacks_certificate and address.port.ingress.tls_auto:
                yield replace(address, problem="it has no certificate yet; see `swarmctl app domain ls`")
            elif result is None or not result.is_conclusive:
                yield replace(address, is_unchecked=True)
            elif self._plan.is_app and self._lacks_https(result):
                command = f"swarmctl app domain add HOST --app {self._plan.stack}"
                yield replace(address, is_http=True, problem=f"it requires HTTPS; run `{command}`")
            else:
                is_other = bool(result.path) and result.is_accepted and address.port.ingress.http is None
                is_http = bool(result.status) or (address.is_http and not is_other)
                yield replace(address, is_http=is_http, problem=result.problem)

    def list_results(self) -> Iterable[tuple[str, int, int]]:
        return (
            (self._service.name, port.address.port.published_port, int(port.result.reach))
            for port in self._ports
            if port.result is not None and port.result.is_conclusive
        )


def _list_hints(address: PublishedAddress, result: HttpResult, plan: ReleasePlan, *, is_old: bool) -> Iterator[str]:
    if hint := result.format_host_hint(address):
        yield f"  hint: {hint}"
    if result.is_error and not is_old:
        if result.reach is Reach.REFUSED:
            yield f"  hint: check that it listens on port {address.port.target_port}; in a container, not only on 127.0.0.1"
        yield f"  hint: {suggest_other_check(plan)}"


def _must_allow_host(
    address: PublishedAddress, service: Service, plan: ReleasePlan, has_allowed_hosts: HasAllowedHosts
) -> bool:
    """Return whether an application must allow the host of an address.

    It may reject a node's address if a port's options or a variable name the hosts that its visitors use. It may also
    reject the host that the check chose for a wildcard.
    """
    if not plan.is_app or WILDCARD in address.host:
        return False
    has_name = any(_HOST_NAME.fullmatch(each.host) for each in list_published_addresses(service, ()))
    is_own_name = bool(_HOST_NAME.fullmatch(address.host)) and not address.node_address
    return is_own_name or not (has_name or has_allowed_hosts(service.spec))
