"""Defines the checks of a release that depend on a server's language or framework, and the hints for its failures.

The leader loads them, so they must import no parser and no builder.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cache

from swarmbus.client.api_part import import_attribute
from swarmbus.client.client import Client
from swarmbus.kit.features import load_parts
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import HintScope, ReleasePlan, SettingsReport
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import OperationsPart
from swarmbus.releases.core.rollout.events import SettingsTarget


async def _find_nothing(*_: object) -> tuple[()]:
    return ()


class ServerChecks(FrozenStruct):
    has_settings: Callable[[ServiceSpec, ReleasePlan], bool] = lambda spec, plan: False
    """Returns whether ``check_settings`` applies to a service. Does no I/O."""
    check_settings: Callable[[Context, Sequence[SettingsTarget], HintScope], Awaitable[tuple[SettingsReport, ...]]] = (
        _find_nothing
    )
    """Reports the settings that running servers have loaded. It never fails a release."""
    warn_if_unchecked: Callable[[Context, str], Awaitable[object]] = _find_nothing
    """Called with the stack's name if a command returns before ``check_settings`` has run."""
    has_allowed_hosts: Callable[[ServiceSpec], bool] = lambda spec: False
    """Returns whether a service's variables list the hosts that it allows. Does no I/O."""
    has_host_error_page: Callable[[Client, TaskId, PublishedAddress], Awaitable[object]] = _find_nothing
    """Returns a true value if a task sends a known page for a Host header that it doesn't allow."""
    list_host_hints: Callable[[Context, SettingsTarget, str, ReleasePlan], Awaitable[Iterable[str]]] = _find_nothing
    """Returns the hints for a task that rejects this host."""
    list_port_hints: Callable[[ServiceSpec, str], Iterable[str]] = lambda spec, status: ()
    """Returns the hints for a task with this status, which never accepted a connection."""
    is_log_noise: Callable[[str], bool] = lambda line: False
    """Returns whether a line of a stack trace would only displace the error message."""
    shorten_tracebacks: Callable[[Sequence[str]], Iterable[str]] = tuple
    find_exception: Callable[[Sequence[str]], str] = lambda lines: ""
    list_log_hints: Callable[[ServiceSpec, Sequence[str], HintScope], Iterable[str]] = lambda spec, lines, scope: ()
    """Returns the hints for the last output of a service that is built from source."""


@cache
def load_server_checks() -> ServerChecks:
    paths = (part.server_checks for part in load_parts(OperationsPart) if part.server_checks)
    return next(map(import_attribute, paths), ServerChecks())
