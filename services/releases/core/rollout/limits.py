"""The ports, periods, and deadlines of a release's checks. docs/reference/releases.md lists them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from swarmbus.kit.model.port_responses import (
    can_request,
    get_request_path,
)
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.releases.verify_settings import get_verify_settings
from swarmbus.kit.model.specs import ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL
from swarmbus.kit.model.workloads.restarts import RECOVERY_S

WATCH_S: Final = 15.0
"""How long tasks must run before their release succeeds, unless the user sets another time."""
DEADLINE_S: Final = RECOVERY_S
"""How long a service has to pass a check, or to recover from a crash, unless the user sets another time."""
ERRORS_S: Final = 5.0
"""How long a port that worked before can return an error such as 500 to its clients."""
OLD_TASKS_S: Final = 65.0
"""How long an application's release waits for its old tasks to exit: their default time for requests and SIGTERM."""
STALL_S: Final = 600.0
"""How long a service can make no progress, beyond the delays in its own spec. Kubernetes has the same default."""
LONG_WORK_S: Final = 3600.0
"""The same limit while a job runs or an image is pulled. Heroku gives a release command as long."""
_LONG_DELAY_S: Final = 30.0
_DELAY_FACTOR_MAX: Final = 5.0
SEARCHED_LINES: Final = 200
"""The number of log lines to search. A traceback, or a server's shutdown messages, can follow the decisive line."""
PORTS_MAX: Final = 20
"""The number of ports of a service that are checked. A range of passive FTP ports has hundreds."""


def get_chosen_watch_period(spec: ServiceSpec, plan: ReleasePlan) -> float | None:
    monitor_s = None if spec.update.monitor_s == UpdateConfig().monitor_s else spec.update.monitor_s
    return next(
        (each for each in (get_verify_settings(spec).stable_s, plan.watch_s, monitor_s) if each is not None), None
    )


def get_watch_period(spec: ServiceSpec, plan: ReleasePlan) -> float:
    """Return the seconds that a service's tasks must keep running."""
    chosen_s = get_chosen_watch_period(spec, plan)
    return WATCH_S if chosen_s is None else chosen_s


def get_deadline(spec: ServiceSpec, plan: ReleasePlan) -> float:
    """Return the seconds that a service has to pass a check, or to recover from a crash."""
    return get_verify_settings(spec).timeout_s or (DEADLINE_S if plan.timeout_s is None else plan.timeout_s)


def get_error_limit(spec: ServiceSpec) -> float:
    """Return the seconds of server errors that fail a service. ``--timeout`` doesn't prolong errors that visitors get."""
    return get_verify_settings(spec).timeout_s or ERRORS_S


def get_recovery_deadline(spec: ServiceSpec, plan: ReleasePlan) -> float:
    """Return the deadline after a crash. Unless the user chose one, it allows for a few long restart delays."""
    if get_verify_settings(spec).timeout_s or plan.timeout_s is not None:
        return get_deadline(spec, plan)
    return DEADLINE_S * min(_DELAY_FACTOR_MAX, max(1.0, spec.task.restart.delay_s / _LONG_DELAY_S))


def get_start_timeout(spec: ServiceSpec, plan: ReleasePlan) -> float | None:
    """Return the time that the user gave a service to converge. Its own timeout, which excludes a pull, only adds to it."""
    return None if plan.timeout_s is None else max(plan.timeout_s, get_verify_settings(spec).timeout_s or 0.0)


def get_stall_limit(spec: ServiceSpec, plan: ReleasePlan, *, is_working: bool) -> float:
    """Return the seconds that a service can make no progress. ``is_working`` is set during a pull or a job's run."""
    check, container = spec.task.container.health_check, spec.task.container
    health_s = 0.0 if check is None else check.start_period_s + check.retries * (check.interval_s + check.timeout_s)
    update_s = max(each.delay_s + each.monitor_s for each in (spec.update, spec.rollback))
    base_s = max(LONG_WORK_S if is_working else STALL_S, get_verify_settings(spec).timeout_s or 0.0)
    return base_s + health_s + update_s + container.stop_grace_period_s + 2 * get_watch_period(spec, plan)


def list_checked_ports(
    addresses: Sequence[PublishedAddress], spec: ServiceSpec, plan: ReleasePlan
) -> list[tuple[PublishedAddress, str]]:
    """Return the addresses to check, each with the path to request, or an empty one to open only a connection."""
    own = get_verify_settings(spec).path
    if not (path := plan.check_path if own is None else own):
        return []
    if DOMAINS_LABEL in spec.annotations.labels:  # A site needn't accept the Host header of a loopback address.
        served = {each.port.target_port for each in addresses if not each.is_local}
        addresses = [each for each in addresses if not (each.is_local and each.port.target_port in served)]
    tcp = sorted((each for each in addresses if each.port.protocol is Protocol.TCP), key=lambda each: not each.is_http)
    is_all_http = spec.annotations.name in plan.built or (own is not None and not any(each.is_http for each in tcp))
    return [
        (each, get_request_path(each, path) if can_request(each) and (each.is_http or is_all_http) else "")
        for each in tcp[:PORTS_MAX]
    ]
