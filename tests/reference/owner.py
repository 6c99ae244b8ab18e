"""The shop's owner, who runs commands, has each one judged by the rules, and repairs the site after a failure."""

from __future__ import annotations

import asyncio
import json
import random
import re
import shlex
from dataclasses import replace
from itertools import count

from tests.reference.cluster import Cluster, Customer, Outcome, now
from tests.reference.rules import GRACE_S, RECOVERY_S, Inspector, Rule, Violation, list_remedies
from tests.reference.stack_file import STACK, Habits, Revision, render

COMMAND_S = 180.0
EXTRA_WARM_UP_S = 8.0
"""How much longer than the crash watch a slow version takes to start."""
CRASH_WATCH_S = 15.0
"""The crash watch for a version that crashes, which takes a while on a busy host."""
REPAIRS = ("stack rollback", "remedy", "fix")


class Owner:
    """Invariant: between two steps, the site works and runs ``revision``."""

    def __init__(self, cluster: Cluster, habits: Habits, rng: random.Random) -> None:
        self.cluster = cluster
        self.habits = habits
        self.rng = rng
        self.customer = Customer(cluster)
        self.inspector = Inspector(cluster, self.customer)
        self.revision = Revision()
        self.key = b"key 0"
        self.numbers = count(2)
        self.good_releases: dict[int, Revision] = {}
        self.repairs = REPAIRS
        """The ways in which the owner may react to a failed deployment."""

    @property
    def volume(self) -> str:
        return f"{STACK}_{self.revision.volume}"

    def new_version(self, fault: str = "") -> Revision:
        return replace(self.revision, version=next(self.numbers), fault=fault)

    def write_file(self, name: str, content: bytes) -> str:
        (path := self.cluster.directory / name).write_bytes(content)
        return str(path)

    # -- commands

    async def run(self, *arguments: str, may_interrupt: bool = False) -> Outcome:
        """Run a command, and check the rules about data and uptime."""
        started_at, limit_s = now(), COMMAND_S * self.cluster.time_scale
        self.cluster.note(f"$ swarmctl {shlex.join(arguments)}")
        try:
            outcome = await asyncio.wait_for(self.cluster.swarmctl(*arguments), limit_s)
        except TimeoutError:
            outcome = None
        else:
            self.cluster.note(f"{outcome.stderr}{outcome.stdout}exit code {outcome.code}, {now() - started_at:.0f} s")
        await self.inspector.check_data()
        if not may_interrupt:
            await self.inspector.check_uptime(started_at)
        if outcome is None:
            raise Violation(Rule.EXIT_CODE, f"the command didn't finish within {limit_s:g} s")
        if re.search(r'^ *File ".*(services|swarmbus)/cli/', outcome.stderr, re.MULTILINE):
            raise Violation(Rule.EXIT_CODE, "the command ended in a traceback")
        return outcome

    async def run_valid(self, *arguments: str, may_interrupt: bool = False) -> Outcome:
        """Run a command that has no reason to fail."""
        outcome = await self.run(*arguments, may_interrupt=may_interrupt)
        require_success(outcome)
        return outcome

    async def check_site(self, within_s: float = GRACE_S, *, is_pruned: bool = False) -> None:
        """Check that the site runs ``revision`` and has all rows."""
        differences = []

        async def is_as_requested() -> bool:
            differences.append(await self.inspector.find_difference(self.revision, self.key, is_pruned=is_pruned))
            return not differences[-1]

        has_converged = await self.inspector.wait(is_as_requested, within_s)
        if not has_converged:
            await self.inspector.check_data()
            raise Violation(Rule.EXIT_CODE if within_s == GRACE_S else Rule.UPTIME, differences[-1])
        if not await self.inspector.wait(self.inspector.check_data, GRACE_S):
            raise Violation(Rule.DATA, "the site doesn't list its rows")

    async def find_database_node(self) -> str:
        arguments = ("volume", "ls", "--local", "--filter", "pinned=yes", "--format", "{{.Name}} {{.On}}")
        return dict(map(str.split, (await self.cluster.swarmctl(*arguments)).stdout.splitlines()))[self.volume]

    async def fetch_last_release(self) -> dict[str, int]:
        listed = await self.cluster.swarmctl("stack", "history", "--json", STACK)
        releases = json.loads(listed.stdout) if listed.code == 0 else []
        return releases[-1] if releases else {"number": 0}

    # -- deployments

    async def start_deployment(self, revision: Revision, *, prune: bool = True, may_interrupt: bool = False) -> Outcome:
        """Deploy a revision, without judging the exit code."""
        await self.cluster.build(revision.version)
        warm_up_s = self.cluster.watch_s + EXTRA_WARM_UP_S
        text = render(self.cluster.stack_file, self.habits, revision, warm_up_s=warm_up_s)
        self.cluster.note(str(revision))
        flags = ["--no-environment", "--failure-action", self.habits.failure_action, *["--prune"] * prune]
        watch_s = CRASH_WATCH_S * self.cluster.time_scale if revision.fault == "crash" else self.cluster.watch_s
        flags += ["--stable", f"{watch_s:g}s", "-c", self.write_file("stack.yaml", text.encode())]
        return await self.run("stack", "deploy", *flags, STACK, may_interrupt=may_interrupt)

    async def accept_deployment(self, revision: Revision, outcome: Outcome, *, is_pruned: bool = True) -> None:
        """Check that a working revision was deployed."""
        require_success(outcome)
        self.revision = revision
        await self.check_site(is_pruned=is_pruned)
        self.good_releases[(await self.fetch_last_release())["number"]] = revision

    async def deploy(self, revision: Revision, *, may_interrupt: bool = False) -> None:
        """Deploy a revision, and repair the site if that revision doesn't work."""
        before = await self.fetch_last_release()
        outcome = await self.start_deployment(revision, may_interrupt=may_interrupt)
        if revision.works:
            await self.accept_deployment(revision, outcome)
        elif outcome.code == 0:
            raise Violation(Rule.EXIT_CODE, f"a version with the fault {revision.fault!r} exited with 0")
        elif (await self.fetch_last_release())["number"] == before["number"]:
            await self.check_site()  # The deployment was rejected, so nothing may have changed.
            if before["number"]:
                await self.roll_back(after_failure=True)  # As in `deploy || rollback`.
        else:
            await self._repair(revision, is_down=not await self.inspector.is_serving(GRACE_S))

    async def _repair(self, failed: Revision, *, is_down: bool) -> None:
        repair, was_renamed = self.rng.choice(self.repairs), failed.database != self.revision.database
        is_undone = self.habits.failure_action == "rollback" and not is_down
        remedies = [] if is_undone else list_remedies(await self.inspector.fetch_issues())
        if repair == "stack rollback":
            await self.roll_back(after_failure=True, may_interrupt=is_down or was_renamed)
            return
        if repair == "remedy" and (is_down or remedies):
            await self._follow_remedies(remedies, may_interrupt=is_down or was_renamed)
        fixed = replace(failed, version=next(self.numbers), fault="")
        await self.deploy(fixed, may_interrupt=is_down or was_renamed)

    async def _follow_remedies(self, remedies: list[list[str]], *, may_interrupt: bool) -> None:
        for arguments in remedies:
            outcome = await self.run(*arguments, may_interrupt=may_interrupt)
            if outcome.code == 0 and await self.inspector.is_serving(RECOVERY_S / 4):
                if arguments[:2] == ["stack", "rollback"]:  # A later rollback can restore this release.
                    await self.check_site()
                    self.good_releases[(await self.fetch_last_release())["number"]] = self.revision
                return
        raise Violation(Rule.DIAGNOSIS, f"no remedy worked: {[shlex.join(each) for each in remedies]}")

    async def roll_back(self, *, after_failure: bool = False, may_interrupt: bool = False) -> None:
        """Roll the stack back. After a failed deployment, that must restore the version that last worked."""
        stable = ("--stable", f"{self.cluster.watch_s:g}s")
        started_at = now()
        outcome = await self.run("stack", "rollback", *stable, STACK, may_interrupt=True)
        if not after_failure and "deployment was rejected" in outcome.stderr:  # A second rollback goes back.
            outcome = await self.run("stack", "rollback", *stable, STACK, may_interrupt=True)
        if outcome.code and (
            found := re.search(r"--restore-volumes --to (\d+)", outcome.stderr.partition("error:")[2])
        ):
            # The owner wants today's data, and deploys the earlier version with it, as the error suggests.
            earlier = self.good_releases[int(found[1])]
            if earlier.volume != self.revision.volume:
                await self.deploy(replace(earlier, volume=self.revision.volume), may_interrupt=True)
                return
        last = await self.fetch_last_release()
        target = self.good_releases.get(last["restores"])
        is_disruptive = target is not None and (target.database != self.revision.database or self.starts_slowly(target))
        if not (may_interrupt or is_disruptive):
            await self.inspector.check_uptime(started_at)
        require_success(outcome)
        if target is None:
            raise Violation(Rule.EXIT_CODE, f"release {last['restores']} was restored, but it never worked")
        if after_failure and target.version != self.revision.version:
            raise Violation(Rule.EXIT_CODE, f"version {target.version} was restored, not {self.revision.version}")
        self.revision = replace(target, volume=self.revision.volume)
        await self.check_site()
        self.good_releases[last["number"]] = self.revision

    def starts_slowly(self, revision: Revision) -> bool:
        """Return whether new tasks get requests before they can serve them."""
        return revision.fault == "slow" and not self.habits.has_health_check


def require_success(outcome: Outcome) -> None:
    if outcome.code:
        raise Violation(Rule.EXIT_CODE, f"a valid command exited with {outcome.code}")
