"""Reads the settings that a task's server has loaded, through an exec session. A failure never fails the release."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import aclosing, suppress
from importlib.resources import files
from typing import Final

import msgspec

from swarmbus.features.applications import programs
from swarmbus.features.applications.core import app_settings
from swarmbus.features.applications.core.app_settings import EffectiveSettings, SettingsAdvice
from swarmbus.features.applications.workflows.checks.error_pages import fetch_debug_page
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.port_responses import can_request
from swarmbus.kit.model.releases.records import HintScope, SettingsReport
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.core.rollout.events import SettingsTarget

TIMEOUT_S: Final = 60.0
_PAGE_TIMEOUT_S: Final = 10.0
_OUTPUT_BYTES_MAX: Final = 64 << 10
_RESULT_PREFIX: Final = b"swarmbus-settings: "
_LAUNCHER: Final = (
    'source=$(cat); python=$(command -v python3 || command -v python) && exec "$python" -IBc "$source" "$1" "$source"'
)
"""Reads the program from its input, because the cluster's events record the command of an exec session."""


async def check_settings(
    context: Context, targets: Sequence[SettingsTarget], scope: HintScope
) -> tuple[SettingsReport, ...]:
    async with TaskOwner("settings") as owner:
        checks = [
            owner.spawn(each.task_id, _check(context, each, scope)) for each in targets[: app_settings.SERVICES_MAX]
        ]
        return tuple(filter(None, [await each for each in checks]))


async def fetch_host_advice(context: Context, target: SettingsTarget, scope: HintScope) -> SettingsAdvice | None:
    """Return the advice for a Django service that rejects its hosts, or None for any other application."""
    settings = await _run_probe(context, target) if app_settings.may_run_django(target.service.spec) else None
    if settings is None or "rejects_host" not in settings.found:
        return None
    return SettingsAdvice(target.service.spec, target.addresses, settings, scope)


async def warn_if_unchecked(context: Context, stack: str) -> None:
    """Warn if the command of a service with a published port looks like that of Django."""
    with suppress(SwarmError):
        if any(app_settings.has_django_command(each.spec) for each in await list_stack_services(context, stack)):
            context.output.print_to_stderr(
                f"warning: debug mode was not checked yet; when the release has finished, run `swarmctl why {stack}`"
            )


async def _check(context: Context, target: SettingsTarget, scope: HintScope) -> SettingsReport | None:
    spec, settings = target.service.spec, await _run_probe(context, target)
    if settings is None or settings.kind == "other":
        return None
    if settings.kind == "django":
        return SettingsAdvice(spec, target.addresses, settings, scope).build_report()
    if settings.kind == "unloadable":
        context.output.print_to_stderr(f"{target.service.name}: its settings could not be checked")
    if (address := next((each for each in target.addresses if each.is_http and can_request(each)), None)) is None:
        return None
    with suppress(TimeoutError, SwarmError):
        async with asyncio.timeout(_PAGE_TIMEOUT_S):
            page = await fetch_debug_page(context.client, target.task_id, address)
            report = app_settings.judge_debug_page(spec, page)
            return report or (SettingsReport(service=target.service.name) if settings.kind == "flask" else None)
    return None


def build_probe_command(target: SettingsTarget) -> tuple[tuple[str, ...], bytes]:
    """Return the command that runs the probe, and its input."""
    request = {
        "task": target.task_id if target.service.spec.task.driver == "process" else None,
        "hosts": app_settings.list_hosts(target.addresses),
        "url": app_settings.format_site_url(target.addresses),
        "has_tls": any(each.scheme == "https" for each in target.addresses),
    }
    return ("sh", "-c", _LAUNCHER, "sh", json.dumps(request)), files(programs).joinpath("django_probe.py").read_bytes()


def parse_probe_output(output: bytes) -> EffectiveSettings | None:
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return msgspec.json.decode(output.rpartition(_RESULT_PREFIX)[2], type=EffectiveSettings)
    return None


async def _run_probe(context: Context, target: SettingsTarget) -> EffectiveSettings | None:
    """Return the probe's result, or None if the task has no Python or the user can't run commands in it."""
    (argv, source), output = build_probe_command(target), b""
    try:
        async with (
            asyncio.timeout(TIMEOUT_S),
            context.client.exec.open(target.task_id, RunCommand(argv=argv, input=True)) as session,
        ):
            if await session.send_all(source) is not None:
                return None
            async with aclosing(session.output()) as chunks:
                async for chunk in chunks:
                    if chunk.stream is LogStream.STDOUT:
                        output = (output + chunk.data)[-_OUTPUT_BYTES_MAX:]
    except TimeoutError:
        return EffectiveSettings(kind="unloadable")
    except SwarmError:
        return None
    return parse_probe_output(output)
