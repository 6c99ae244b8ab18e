"""Suggests how to add a rejected host to an application's allowed hosts."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.workflows.checks.settings_check import fetch_host_advice
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.text import parse_assignments
from swarmbus.operations.context import Context
from swarmbus.releases.core.rollout.events import SettingsTarget


async def list_host_hints(context: Context, target: SettingsTarget, host: str, plan: ReleasePlan) -> list[str]:
    if Fixable.HOST in plan.hint_scope.offered:
        return []
    advice = await fetch_host_advice(context, target, plan.hint_scope)
    steps = [*(advice.list_steps() if advice else ())] or [*_guess_host_fixes(target.service, host)]
    # A first release is never undone, so the warning about its settings ends the output, with the same steps.
    if advice and all(step.old is None for step in plan.all_steps) and advice.build_report().hints:
        steps = []
    return [*steps, "if visitors use only another host name, use --check-path none"]


def _guess_host_fixes(service: Service, host: str) -> Iterator[str]:
    app = service.spec.annotations.labels.get(STACK_LABEL, "APP")
    yield f'add "{host}" to its allowed hosts (in Django, ALLOWED_HOSTS in the settings), and deploy again'
    for name, hosts in (find_allowed_hosts(service.spec) or {"ALLOWED_HOSTS": ""}).items():
        command = f"run `swarmctl env set {app} {name}={shlex.quote(append_host(hosts, host))}`"
        # `env set` would store a template as literal text.
        yield f"if it reads them from the variable {name}, {'add it there' if '{{' in hosts else command}"


def append_host(hosts: str, host: str) -> str:
    """Add a host to a list that has commas or spaces between its items, or is in JSON or Python syntax."""
    if re.fullmatch(r"\[\s*\]", hosts):
        return f'["{host}"]'
    if found := re.fullmatch(r"""(\[.*(["']))[\s,]*\]""", hosts):
        return f"{found[1]},{found[2]}{host}{found[2]}]"
    separator = " " if " " in hosts and "," not in hosts else ","
    return f"{hosts}{separator}{host}" if hosts else host


def find_allowed_hosts(spec: ServiceSpec) -> dict[str, str]:
    """Return the variables that list the hosts that an application allows, unless they are empty."""
    variables = parse_assignments(spec.task.container.env)
    return {name: value for name, value in variables.items() if name.endswith("ALLOWED_HOSTS") and value}
