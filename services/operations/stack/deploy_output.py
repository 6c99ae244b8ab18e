"""Formats the output of ``swarmctl deploy``: the application summary, the changes, and the upload size. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.status.health_summary import format_count
from swarmbus.operations.stack.plan import IMAGE, SIGNS, DeploymentPlan, FieldDifference, PlanAction
from swarmbus.operations.stack.versions import format_short_image

_PORT: Final = re.compile(r"\$\{?PORT\b")
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "fish", "ksh", "zsh"})
_REPLICAS: Final = "mode.replicas"
_INTERNAL_FIELDS: Final = ("annotations.labels.swarmbus.", "task.placement.platforms")
"""The prefixes of spec fields that a deployment sets for its own bookkeeping. Changes to them aren't shown."""
_SPEC_SECTIONS: Final = frozenset({"annotations", "task", "container", "endpoint"})
"""Spec sections that are left out when a changed field is named, because their names mean nothing to users."""


def describe_upload(sizes: Mapping[str, int], held: Container[str] | None) -> str:
    """Describe the size of an upload and the number of new layers.

    ``sizes`` maps layer digests to sizes in bytes. ``held`` has the digests of the layers that the node already has, or
    is None if it has all of them.
    """
    new = [size for digest, size in sizes.items() if held is not None and digest not in held]
    if not new:
        return "nothing to upload"
    size = sum(new)
    amount = f"{size / 1e6:.0f} MB" if size >= 1e6 else f"{max(1, round(size / 1e3))} kB"
    if len(new) < len(sizes):
        return f"uploading {amount}: {len(new)} of {format_count(len(sizes), 'layer')} {'is' if len(new) == 1 else 'are'} new"
    return f"uploading {amount}: {format_count(len(new), 'new layer')}"


def format_plan_changes(plan: DeploymentPlan) -> list[str]:
    """Return one line per created or removed object, and one per change with all the services that it affects."""
    payloads = (each for each in plan.payloads if each.verb != PlanAction.LEAVE)
    lines = [f"{SIGNS.get(each.verb, '~')} {each.verb} {each.noun} {each.name}" for each in payloads]
    updates: dict[str, list[str]] = {}
    for step in plan.steps:
        if step.verb is PlanAction.UPDATE:
            changes = ", ".join(_format_differences(step.differences)) if step.differences else "runs again"
            updates.setdefault(changes, []).append(step.name)
        elif step.verb is not PlanAction.LEAVE:
            lines.append(f"{SIGNS[step.verb]} {step.verb.value} service {step.name}")
    lines += [
        f"{SIGNS[PlanAction.UPDATE]} update service {', '.join(names)}: {summary}"
        for summary, names in updates.items()
        if summary
    ]
    return [f"  {line}" for line in lines] or ["nothing has changed"]


def _format_differences(differences: Iterable[FieldDifference]) -> Iterator[str]:
    others: dict[str, None] = {}
    for each in differences:
        if each.field == IMAGE:
            yield f"{format_short_image(each.old)} → {format_short_image(each.new)}"
        elif each.field == _REPLICAS:
            yield f"replicas {each.old or 0} → {each.new or 0}"
        elif not each.field.startswith(_INTERNAL_FIELDS):
            others[next(part for part in each.field.split(".") if part not in _SPEC_SECTIONS).replace("_", " ")] = None
    yield from others


def format_app_summary(name: str, file: str, programs: int, others: int, pythons: Iterable[str]) -> str:
    """Return the summary line that lists the parts of an application."""
    parts = [format_count(programs, "native service")] if programs else []
    parts += [format_count(others, "service" if not programs else "other service")] if others or not programs else []
    return ", ".join((f"{name}: {' and '.join(parts)} from {file}", *dict.fromkeys(pythons)))


def unexpanded_port_warnings(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each native process whose command has ``$PORT`` but no shell to expand it."""
    for spec in specs:
        argv = spec.task.container.command
        has_shell = any(part.rpartition("/")[2] in _SHELLS for part in argv)
        if spec.task.driver == "process" and not has_shell and any(_PORT.search(part) for part in argv):
            yield (
                f"{spec.annotations.name}: $PORT is not expanded because the command has no shell; use "
                f"{{{{.Task.Port}}}}"
            )


def list_published_urls(service: Service, address: str) -> Iterator[str]:
    """Yield the URLs of a service's published ports. ``address`` is the address of a node."""
    for port in service.endpoint.ports if service.endpoint is not None else ():
        if port.publish_mode is not PublishMode.INGRESS or not port.published_port:
            continue
        http = port.ingress.http
        host = http.hosts[0].partition("/")[0] if http is not None and http.hosts else ""
        scheme = "https" if port.ingress.tls_secret or port.ingress.tls_auto else "http"
        is_default_port = port.published_port == {"http": 80, "https": 443}[scheme]
        url = f"{scheme}://{host or address}" + ("" if is_default_port else f":{port.published_port}")
        yield url if host else f"{url}, and on the same port of every node"
