"""The part of a feature that checks the servers of a release, and explains their failures.

The leader loads this part, so it must import no parser and no builder.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import ClassVar

from swarmbus.client.client import Client
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import HintScope, ReleasePlan, SettingsReport
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.context import Context
from swarmbus.releases.core.rollout.events import SettingsTarget
from swarmbus.releases.core.rollout.ports import HostRules


class ReleaseChecksPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "release_checks"

    has_settings: Callable[[ServiceSpec, ReleasePlan], bool]
    """Returns whether ``check_settings`` applies to a service. Does no I/O."""
    check_settings: Callable[[Context, Sequence[SettingsTarget], HintScope], Awaitable[Iterable[SettingsReport]]]
    """Reports the settings that running servers have loaded. It never fails a release."""
    warn_if_unchecked: Callable[[Context, str], Awaitable[None]]
    """Called with the stack's name if a command returns before ``check_settings`` has run."""
    host_setting: str
    """The name of the usual setting that lists the hosts that an application allows."""
    has_allowed_hosts: Callable[[ServiceSpec], bool]
    """Returns whether a service's variables list those hosts. Does no I/O."""
    has_host_error_page: Callable[[Client, TaskId, PublishedAddress], Awaitable[bool]]
    """Returns whether a task sends a known page for a Host header that it doesn't allow."""
    list_host_hints: Callable[[Context, SettingsTarget, str, ReleasePlan], Awaitable[Iterable[str]]]
    """Returns the hints for a task that rejects this host."""
    list_port_hints: Callable[[ServiceSpec, str], Iterable[str]]
    """Returns the hints for a task with this status, which never accepted a connection."""
    is_log_noise: Callable[[str], bool]
    """Returns whether a line of a stack trace would only displace the error message."""
    shorten_log_line: Callable[[str], str]
    list_log_hints: Callable[[ServiceSpec, Sequence[str], HintScope], Iterable[str]]
    """Returns the hints for the last output of a service that is built from source."""


def has_settings(spec: ServiceSpec, plan: ReleasePlan) -> bool:
    return any(part.has_settings(spec, plan) for part in load_parts(ReleaseChecksPart))


async def check_settings(
    context: Context, targets: Sequence[SettingsTarget], plan: ReleasePlan
) -> tuple[SettingsReport, ...]:
    reports: list[SettingsReport] = []
    for part in load_parts(ReleaseChecksPart):
        own = [each for each in targets if part.has_settings(each.service.spec, plan)]
        reports += await part.check_settings(context, own, plan.hint_scope)
    return tuple(reports)


def load_host_rules() -> HostRules:
    parts = load_parts(ReleaseChecksPart)
    return HostRules(
        tuple(part.host_setting for part in parts), lambda spec: any(part.has_allowed_hosts(spec) for part in parts)
    )
