"""The steps of a year in which the shop has a managed database. They need real nodes, because they run PostgreSQL.

No step may lose an acknowledged row, except that a promotion rewinds the database to the time that the owner chose.
These steps aren't in ``STEPS``, so they don't change the years that the simulator draws.
"""

from __future__ import annotations

import json
import random
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from tests.reference.cluster import Cluster, Outcome, now
from tests.reference.edits import STEPS, Year, play_steps
from tests.reference.owner import Owner
from tests.reference.rules import RECOVERY_S, Rule, Violation
from tests.reference.stack_file import STACK, Habits, Revision

DATABASE = f"{STACK}_db"
VERSIONS = sorted(ENGINE_VERSIONS[Engine.POSTGRES])
SHARED_STEPS = ("good_version", "crashing_version", "failed_migration", "stack_rollback", "rotated_secret", "reboot")
"""The ordinary steps that also apply to this shop."""
COPY_ROW = -1
"""A row that only a copy of the database has."""


class DatabaseOwner(Owner):
    def __init__(self, cluster: Cluster, habits: Habits, rng: random.Random, major_version: int) -> None:
        super().__init__(cluster, habits, rng)
        self.revision = Revision(is_managed=True, has_worker=False)
        self.major_version = major_version
        self.declare(major_version)

    def declare(self, major_version: int, **keys: str) -> None:
        """Edit the database's entry in the stack file."""
        self.cluster.stack_file["services"]["db"] = {"x-database": {"engine": f"postgres:{major_version}", **keys}}

    async def query(self, database: str, statement: str) -> str:
        return (await self.run_valid("db", "connect", database, "--", "-Atc", statement, may_interrupt=True)).stdout

    async def check_rows(self, database: str, expected: set[int]) -> set[int]:
        """Return the rows of a database, which must include the expected ones."""
        listed = await self.query(database, "select string_agg(number::text, chr(32)) from orders")
        rows = set(map(int, listed.split()))
        if lost := expected - rows:
            raise Violation(Rule.DATA, f"{database} lacks {len(lost)} of {len(expected)} rows")
        return rows

    async def wait_for_order(self, after: float) -> None:
        async def has_order() -> bool:
            return any(at > after for at in self.customer.orders.values())

        if not await self.inspector.wait(has_order, RECOVERY_S):
            raise Violation(Rule.UPTIME, "the site takes no orders")

    async def remove_database(self, name: str) -> None:
        await self.run_valid("db", "rm", "--confirm", name, name)
        await self.check_site()

    async def check_rejected(self, revision: Revision, remedy: str) -> None:
        outcome = await self.start_deployment(revision)
        if outcome.code == 0 or remedy not in outcome.stderr:
            raise Violation(Rule.EXIT_CODE, f"the deployment wasn't rejected with the remedy {remedy!r}")
        await self.check_site()


DatabaseStep = Callable[[DatabaseOwner], Awaitable[None]]
DATABASE_STEPS: dict[str, DatabaseStep] = {}


def step(function: DatabaseStep) -> DatabaseStep:
    DATABASE_STEPS[function.__name__] = function
    return function


def draw_database_year(seed: int) -> Year:
    """Return a year that has each database step once and two shared steps, in a random order."""
    rng = random.Random(f"{seed}/database year")
    steps = [*DATABASE_STEPS, *rng.sample(SHARED_STEPS, 2)]
    rng.shuffle(steps)
    return Year(steps=steps, habits=replace(Habits.draw(rng), has_init_job=False, migration="migrate"), seed=seed)


def list_major_versions(year: Year) -> Sequence[int]:
    """Return the versions that a year runs. It starts early enough for its upgrades."""
    return VERSIONS[-1 - year.steps.count(upgraded_database.__name__) :]


async def play_database_year(cluster: Cluster, year: Year) -> None:
    """Deploy the shop with a managed database, and apply the steps. Raises Violation."""
    owner = DatabaseOwner(cluster, year.habits, random.Random(f"{year.seed}/owner"), list_major_versions(year)[0])
    await play_steps(owner, year, {**{name: STEPS[name] for name in SHARED_STEPS}, **DATABASE_STEPS})


# -- accidental changes to the stack


async def _deploy_again(owner: DatabaseOwner, output: str) -> None:
    """Check the database of a stack whose application was removed, and then bring the application back."""
    if f"swarmctl db rm {DATABASE}" not in output:
        raise Violation(Rule.DIAGNOSIS, "the command doesn't report the database that remains")
    await owner.check_rows(DATABASE, set(owner.customer.orders))
    owner.good_releases.clear()
    await owner.deploy(owner.new_version(), may_interrupt=True)


@step
async def removed_stack(owner: DatabaseOwner) -> None:
    await _deploy_again(owner, (await owner.run_valid("stack", "rm", STACK, may_interrupt=True)).stderr)


@step
async def pruned_database(owner: DatabaseOwner) -> None:
    """Deploy another project's file under the shop's name."""
    other = {"services": {"other": {"x-driver": "process", "command": ["sleep", "1000000"]}}}
    flags = ("--prune", "--stable", "0s", "-c", owner.write_file("other.yaml", json.dumps(other).encode()))
    await _deploy_again(owner, (await owner.run_valid("stack", "deploy", *flags, STACK, may_interrupt=True)).stderr)


@step
async def renamed_managed_database(owner: DatabaseOwner) -> None:
    """A new name would be an empty database, so the deployment is rejected until the file names the old one."""
    revision = replace(owner.new_version(), database="postgres")
    owner.declare(owner.major_version)
    await owner.check_rejected(revision, "name: db")
    owner.declare(owner.major_version, name="db")
    await owner.deploy(revision)


# -- copies


@step
async def attached_database(owner: DatabaseOwner) -> None:
    """A second database must not take the place of the first."""
    name = f"{STACK}_reports{next(owner.numbers)}"
    flags = ("--stack", STACK, "--engine", f"postgres:{owner.major_version}")
    await owner.run_valid("db", "create", name, *flags)
    await owner.run_valid("db", "attach", name, STACK, "--as", "REPORTS")
    await owner.check_site(RECOVERY_S)
    await owner.deploy(owner.new_version())
    url = (await owner.run_valid("exec", f"{STACK}_web.1", "printenv", "REPORTS_URL")).stdout
    if name.replace("_", "-") not in url:
        raise Violation(Rule.EXIT_CODE, f"a deployment detached {name}")
    await owner.run_valid("db", "detach", name, STACK)
    await owner.check_site(RECOVERY_S)
    await owner.remove_database(name)
    owner.good_releases.clear()
    await owner.deploy(owner.new_version())


async def _restore_past_time(owner: DatabaseOwner) -> tuple[str, float]:
    """Restore a time that has orders before and after it. Return the copy, and that time on the customer's clock."""
    await _wait_for_backup(owner)
    await owner.wait_for_order(after=now() + 1)
    at, unix_time, last_sent = now(), time.time(), owner.customer.last_number
    await owner.wait_for_order(after=now() + 1)
    name = f"{STACK}_rescued{next(owner.numbers)}"
    await owner.run_valid("db", "restore", DATABASE, "--at", f"{unix_time:.6f}", "--as", name)
    rows = await owner.check_rows(name, {number for number, each in owner.customer.orders.items() if each < at})
    if later := {number for number in rows if number > last_sent}:
        raise Violation(Rule.DATA, f"{name} has {len(later)} rows from after the requested time")
    return name, at


async def _wait_for_backup(owner: DatabaseOwner) -> None:
    async def is_restorable() -> bool:
        outcome = await owner.cluster.swarmctl("db", "inspect", "--json", DATABASE)
        return outcome.code == 0 and bool(json.loads(outcome.stdout).get("restorable"))

    if not await owner.inspector.wait(is_restorable, RECOVERY_S):
        raise Violation(Rule.DATA, f"{DATABASE} has no period that can be restored")


@step
async def restored_database(owner: DatabaseOwner) -> None:
    name, _ = await _restore_past_time(owner)
    await owner.remove_database(name)


@step
async def promoted_database(owner: DatabaseOwner) -> None:
    """Rewind the shop during maintenance. Removing the replaced database must not affect the promoted one."""
    name, at = await _restore_past_time(owner)
    await owner.query(name, f"insert into orders (number) values ({COPY_ROW})")
    with owner.customer.only_browsing():
        await owner.inspector.is_serving(RECOVERY_S)
        await owner.inspector.is_serving(RECOVERY_S)  # The first response may have been that of the last order.
        owner.customer.confirm_loss(since=at)
        outcome = await owner.run_valid("db", "promote", name, "--replace", DATABASE, "--force", may_interrupt=True)
    await owner.check_site(RECOVERY_S)
    if str(COPY_ROW) not in (await owner.cluster.request("GET", "/orders") or "").split():
        raise Violation(Rule.EXIT_CODE, "the site still uses the replaced database")
    await owner.query(DATABASE, f"delete from orders where number = {COPY_ROW}")
    await _remove_replaced_database(owner, outcome)


async def _remove_replaced_database(owner: DatabaseOwner, outcome: Outcome) -> None:
    if not (found := re.search(r"`swarmctl db rm (\S+)`", outcome.stderr)):
        raise Violation(Rule.DIAGNOSIS, "the command doesn't report where the previous data is")
    await owner.remove_database(found[1])


@step
async def forked_database(owner: DatabaseOwner) -> None:
    name, acknowledged = f"{STACK}_fork{next(owner.numbers)}", set(owner.customer.orders)
    await _wait_for_backup(owner)
    await owner.run_valid("db", "fork", DATABASE, "--as", name)
    await owner.check_rows(name, acknowledged)
    await owner.query(name, "truncate orders")
    await owner.remove_database(name)


@step
async def upgraded_database(owner: DatabaseOwner) -> None:
    """Upgrade while customers place orders. Neither a file nor a rollback may change the version."""
    old = owner.major_version
    new = VERSIONS[VERSIONS.index(old) + 1]
    owner.declare(new, name="db")
    await owner.check_rejected(owner.new_version(), "swarmctl db upgrade")
    outcome = await owner.run_valid("db", "upgrade", DATABASE, "--version", str(new), may_interrupt=True)
    owner.major_version = new
    await owner.check_site(RECOVERY_S)
    await owner.deploy(owner.new_version())
    await owner.roll_back()
    if not (version := await owner.query(DATABASE, "show server_version")).startswith(f"{new}."):
        raise Violation(Rule.DATA, f"{DATABASE} runs version {version.strip()} after an upgrade to {new}")
    await _remove_replaced_database(owner, outcome)
