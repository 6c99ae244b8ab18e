"""The four rules that every step of the reference workload must keep, and the observations that they need."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable
from enum import StrEnum

from tests.reference.cluster import Cluster, Customer, now
from tests.reference.stack_file import STACK, Revision
from tests.support.nodes.remedies import list_suggested_commands

OUTAGE_MAX_S = 8.0
"""A shorter gap between two successful requests isn't an outage. Without a health check, a restart can cause one."""
GRACE_S = 5.0
"""How long after a successful command the site may still be starting."""
RECOVERY_S = 120.0
"""How long the cluster may take to recover from a fault, and ``why`` to report one."""
POLL_S = 1.0
DATABASES = (f"{STACK}_db", f"{STACK}_postgres")
READ_ONLY_COMMANDS = frozenset({"logs", "why", "history", "ps", "ls", "inspect", "stats"})


class Rule(StrEnum):
    DATA = "no acknowledged row is lost, unless the user confirmed that loss"
    UPTIME = "the site stays up if the step was bound to fail, or if a working version was there to keep"
    EXIT_CODE = "a command exits with 0 exactly if the site works as requested"
    DIAGNOSIS = "if something is wrong, `why` reports it, and its remedy works"


class Violation(AssertionError):
    def __init__(self, rule: Rule, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule
        self.step = ""


class Inspector:
    """Observes the shop as its users can: through its port and through ``swarmctl``."""

    def __init__(self, cluster: Cluster, customer: Customer) -> None:
        self._cluster = cluster
        self._customer = customer

    async def wait(self, condition: Callable[[], Awaitable[object]], timeout_s: float) -> bool:
        """Return whether a condition became true in time."""
        deadline = now() + timeout_s * self._cluster.time_scale
        while True:
            is_last = now() >= deadline
            if await condition():
                return True
            if is_last:
                return False
            await asyncio.sleep(POLL_S)

    async def is_serving(self, within_s: float) -> bool:
        since = now()

        async def was_served() -> bool:
            return self._customer.was_served(since)

        return await self.wait(was_served, within_s)

    async def count_tasks(self) -> dict[str, tuple[int, int]]:
        """Return the running and the desired number of tasks of each service."""
        listed = await self._cluster.swarmctl("stack", "services", "--format", "{{.Name}} {{.Replicas}}", STACK)
        return {name: (int(up), int(wanted)) for name, up, wanted in re.findall(r"(\S+) (\d+)/(\d+)", listed.stdout)}

    async def find_difference(self, revision: Revision, key: bytes, *, is_pruned: bool = False) -> str:
        """Return a difference between the site and a revision, or an empty string.

        With ``is_pruned``, the replicas and the set of services must match too. A rollback can keep today's.
        """
        counts = await self.count_tasks()
        for name in sorted(revision.servers):
            if name not in counts or counts[name][0] < counts[name][1]:
                return f"{name} has {counts.get(name, 'no')} tasks"
        if is_pruned and counts[f"{STACK}_web"][1] != revision.replicas:
            return f"{STACK}_web has {counts[f'{STACK}_web']} tasks, not {revision.replicas}"
        if is_pruned and (extra := counts.keys() & {*DATABASES, f"{STACK}_worker"} - revision.servers):
            return f"{extra} wasn't removed"
        expected = f"{revision.version} {hashlib.sha256(key).hexdigest()[:8]}"
        for _ in range(2 * counts[f"{STACK}_web"][1]):
            if (page := await self._cluster.request("GET", "/")) != expected:
                return f"the page has the version and key {page!r}, not {expected!r}"
        return ""

    async def check_data(self) -> bool:
        """Check the rows. Return False if the site can't list them now."""
        counts = await self.count_tasks()
        if all(counts.get(name, (0, 0))[0] for name in DATABASES):
            raise Violation(Rule.DATA, f"two servers write to one volume: {' and '.join(DATABASES)}")
        if self._cluster.second_writers:
            raise Violation(Rule.DATA, f"two servers write to one volume: {self._cluster.second_writers[0]}")
        acknowledged = set(self._customer.orders)
        page = await self._cluster.request("GET", "/orders")
        if page is not None and (lost := acknowledged - set(map(int, page.split()))):
            raise Violation(Rule.DATA, f"{len(lost)} of {len(acknowledged)} rows are missing")
        return page is not None

    async def check_uptime(self, since: float) -> None:
        await self.is_serving(OUTAGE_MAX_S)
        if (outage_s := self._customer.measure_outage_s(since)) > OUTAGE_MAX_S * self._cluster.time_scale:
            raise Violation(Rule.UPTIME, f"the site was down for {outage_s:.0f} s")

    async def fetch_issues(self) -> str:
        """Return the output of ``why --json``, which must report an issue."""
        outputs = []

        async def has_issue() -> bool:
            outputs.append((await self._cluster.swarmctl("why", "--json")).stdout)
            return outputs[-1].strip() not in {"", "[]"}

        if not await self.wait(has_issue, RECOVERY_S):
            raise Violation(Rule.DIAGNOSIS, "`why` reports no issue")
        self._cluster.note(f"$ swarmctl why --json\n{outputs[-1]}")
        return outputs[-1]


def list_remedies(issues: str) -> list[list[str]]:
    """Return the suggested commands that change something, and can run as they are."""
    return [each for each in list_suggested_commands(issues) if READ_ONLY_COMMANDS.isdisjoint(each[:2])]
