"""Sends the requests of a canary's check. The leader runs this, and ``core/canary_checks.py`` judges the responses."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.port_responses import RESPONSE_TIMEOUT_S, RETRY_S, HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.canary_results import CanaryCheck, CheckResult
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.operations.context import Context
from swarmbus.releases.core.canary_checks import combine_results, get_retry_period, judge_port
from swarmbus.releases.core.rollout.events import Probe
from swarmbus.releases.workflows.rollout import http_check


async def check_canary(
    context: Context, check: CanaryCheck, plan: ReleasePlan, ports: Sequence[tuple[PublishedAddress, str]]
) -> CheckResult:
    """Check these ports of each task. All retries share one deadline."""
    started_at, results = context.clock.monotonic(), []
    for address, path in ports:
        stable = await _send_probe(context, check.stable_task, address, path) if check.stable_task else None
        for task_id in check.tasks:
            while True:
                waited_s = context.clock.monotonic() - started_at
                canary = await _send_probe(context, task_id, address, path)
                if waited_s >= get_retry_period(check.service, plan, canary, stable):
                    break
                await asyncio.sleep(RETRY_S)
            results.append(judge_port(address, canary, stable))
    return combine_results(results)


async def _send_probe(context: Context, task_id: TaskId, address: PublishedAddress, path: str) -> HttpResult | None:
    """Return a task's response, or None if the cluster didn't relay the request."""
    try:
        return await http_check.check_port(context.client, Probe(task_id, address, path, RESPONSE_TIMEOUT_S))
    except SwarmError:
        return None
