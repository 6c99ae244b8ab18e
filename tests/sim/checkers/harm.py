"""Checks that evidence of harm stops a canary with little traffic, and that tasks get their own port options."""

from __future__ import annotations

import re

from swarmbus.kit.model.objects import Service, SpecVersion
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.scaling import get_canary_status
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit
from tests.sim.traffic import Harm, Traffic
from tests.sim.world import World

STOPS = "evidence of harm pauses or rolls back a canary, however little traffic it has"
COUNTED = "a canary's failure says how many requests failed"
OWN_OPTIONS = "a task receives requests with the port options of its own version"
REPORTED_WITHIN_S = 3.0
"""Without faults, the leader has evaluated a request after this long."""


def get_version_headers(spec: ServiceSpec | SpecVersion) -> tuple[str, ...]:
    """Return the request header rules that a version's tasks expect."""
    return tuple(f"X-Code: {each}" for each in spec.task.container.env[:1])


class HarmfulReleases(Checker):
    """Judges the releases that have a ``Load.harm``. They run without faults, because a new leader has no evidence."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic

    def committed(self, commit: Commit) -> None:
        for event in commit.events:
            old, new = event.old, event.new
            if not isinstance(old, Service) or not isinstance(new, Service) or get_canary_status(old) is None:
                continue
            load, status = self._traffic.loads[new.name], new.update_status
            if load.harm is None or status is None:
                continue
            failed = sum(at < commit.at - REPORTED_WITHIN_S for at in load.harmed_at)
            if get_update_reason(status).has_failed:
                # A canary can also fail before any request, because an earlier rotation left a wrong secret.
                if not re.search(r"[1-9]\d* of \d+ requests|the secret is wrong", status.message):
                    raise Broken(COUNTED, f"{new.name} has the update {status}")
            elif status.canary is None and failed > (load.harm is Harm.STABLE_5XX):  # One stable error can be chance.
                raise Broken(STOPS, f"{new.name} was promoted after {failed} requests failed with {load.harm.name}")


class TaskOptions(Checker):
    """Requires every deployment to set the headers from ``get_version_headers``."""

    def ticked(self, world: World) -> None:
        state = world.reference.state
        for route in (route for node in world.nodes.values() for route in node.plane.routes):
            for backend in route.backends:
                task = state.tasks.get(backend.task_id)
                template = None if task is None else state.spec(task.service_id, task.spec_version)
                http = (route.task_options[backend.options_index] if route.task_options else route.ingress).http
                if template is not None and http is not None and http.request_headers != get_version_headers(template):
                    details = f"task {backend.task_id} with {template.task.container.env} gets {http.request_headers}"
                    raise Broken(OWN_OPTIONS, details)
