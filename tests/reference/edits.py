"""A year of ordinary edits: the everyday steps of the shop's owner, and the seeded generator that orders them.

To cover a new feature, add a function with the ``step`` decorator. It runs its commands through the ``Owner``, which
checks the rules after each one.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.reference.cluster import IMAGE_STORE, Cluster, now
from tests.reference.owner import REPAIRS, Owner, require_success
from tests.reference.rules import GRACE_S, RECOVERY_S, Rule, Violation
from tests.reference.stack_file import STACK, Habits

Step = Callable[[Owner], Awaitable[None]]
STEPS: dict[str, Step] = {}
STEPS_PER_YEAR = 8
DATA_STEPS = (
    "renamed_database",
    "renamed_database_without_prune",
    "copied_volume",
    "empty_volume",
    "backup_and_restore",
    "stack_rollback",
    "drain",
    "reboot",
)
"""The steps that stop, move, or replace the database."""
QUIET_S = 2.0
"""How long customers place orders between two steps."""


def step(function: Step) -> Step:
    STEPS[function.__name__] = function
    return function


@dataclass(frozen=True, kw_only=True)
class Year:
    """One run. The seed decides the remaining choices inside the steps."""

    steps: Sequence[str]
    habits: Habits = field(default_factory=Habits)
    repairs: tuple[str, ...] = REPAIRS
    seed: int = 1

    @classmethod
    def draw(cls, seed: int, names: Sequence[str] = (), count: int = STEPS_PER_YEAR) -> Year:
        """Return a random sequence of the named steps, by default of all steps."""
        rng, names = random.Random(f"{seed}/year"), names or list(STEPS)
        weights = [3 if name in {"good_version", "stack_rollback"} else 1 for name in names]
        return cls(steps=rng.choices(names, weights, k=count), habits=Habits.draw(rng), seed=seed)


async def play_year(cluster: Cluster, year: Year) -> None:
    """Deploy the shop and apply the steps. Raises Violation."""
    await play_steps(Owner(cluster, year.habits, random.Random(f"{year.seed}/owner")), year, STEPS)


async def play_steps[OwnerT: Owner](
    owner: OwnerT, year: Year, steps: Mapping[str, Callable[[OwnerT], Awaitable[None]]]
) -> None:
    cluster, owner.repairs = owner.cluster, year.repairs
    cluster.note(str(year))
    ordering = asyncio.create_task(owner.customer.run())
    try:
        for name, apply in (("first_deployment", _deploy_first), *((name, steps[name]) for name in year.steps)):
            cluster.note(f"== {name}")
            try:
                await apply(owner)
            except Violation as violation:
                violation.step = name
                cluster.note(f"$ swarmctl why\n{(await cluster.swarmctl('why')).stdout}")
                raise
            await asyncio.sleep(QUIET_S)
        assert owner.customer.orders, "the customer placed no order"
    finally:
        ordering.cancel()
        await asyncio.wait({ordering})


async def _deploy_first(owner: Owner) -> None:
    for name, value in (("postgres-password", b"correct horse"), ("session-key", owner.key)):
        await owner.run_valid("secret", "create", name, owner.write_file(name, value), may_interrupt=True)
    await owner.deploy(owner.revision, may_interrupt=True)


# -- versions


@step
async def good_version(owner: Owner) -> None:
    await owner.deploy(owner.new_version())


@step
async def crashing_version(owner: Owner) -> None:
    # Without a health check, a task counts as running before it crashes, so the update moves on to the next replica.
    await owner.deploy(owner.new_version("crash"), may_interrupt=not owner.habits.has_health_check)


@step
async def slow_version(owner: Owner) -> None:
    revision = owner.new_version("slow")
    await owner.deploy(revision, may_interrupt=owner.starts_slowly(revision))


@step
async def failed_migration(owner: Owner) -> None:
    await owner.deploy(owner.new_version("migration"))


@step
async def misspelled_image(owner: Owner) -> None:
    await owner.deploy(owner.new_version("misspelled"))


@step
async def stack_rollback(owner: Owner) -> None:
    """Deploy a version if the history has no earlier one, and then roll back."""
    releases = list(owner.good_releases.values())
    if len(releases) < 2 or releases[-2].version >= releases[-1].version:
        await good_version(owner)
    previous = list(owner.good_releases.values())[-2].version
    await owner.roll_back()
    if owner.revision.version != previous:
        raise Violation(Rule.EXIT_CODE, f"version {owner.revision.version} was restored, not {previous}")


# -- services


def _get_other_name(owner: Owner) -> str:
    return "postgres" if owner.revision.database == "db" else "db"


@step
async def renamed_database(owner: Owner) -> None:
    await owner.deploy(replace(owner.new_version(), database=_get_other_name(owner)), may_interrupt=True)


@step
async def renamed_database_with_crash(owner: Owner) -> None:
    await owner.deploy(replace(owner.new_version("crash"), database=_get_other_name(owner)), may_interrupt=True)


@step
async def renamed_database_without_prune(owner: Owner) -> None:
    """The old service would remain, so the deployment must be rejected with the flag that removes it."""
    revision = replace(owner.new_version(), database=_get_other_name(owner))
    before = await owner.inspector.count_tasks()  # After a rollback, they may differ from the file.
    outcome = await owner.start_deployment(revision, prune=False)
    if outcome.code == 0 or "--prune" not in outcome.stderr:
        raise Violation(Rule.EXIT_CODE, "the deployment wasn't rejected with a way to proceed")
    await owner.check_site()
    after = await owner.inspector.count_tasks()
    if {name: each[1] for name, each in before.items()} != {name: each[1] for name, each in after.items()}:
        raise Violation(Rule.EXIT_CODE, f"a rejected deployment changed the services from {before} to {after}")


@step
async def removed_or_added_worker(owner: Owner) -> None:
    await owner.deploy(replace(owner.revision, has_worker=not owner.revision.has_worker))


@step
async def scaling(owner: Owner) -> None:
    web = f"{STACK}_web"
    owner.revision = replace(owner.revision, replicas=5 - (await owner.inspector.count_tasks())[web][1])
    is_slow = owner.starts_slowly(owner.revision)
    await owner.run_valid("service", "scale", f"{web}={owner.revision.replicas}", may_interrupt=is_slow)
    if (counts := (await owner.inspector.count_tasks())[web]) != (owner.revision.replicas,) * 2:
        raise Violation(Rule.EXIT_CODE, f"{web} has {counts} tasks")
    await owner.check_site(RECOVERY_S if is_slow else GRACE_S)


@step
async def rotated_secret(owner: Owner) -> None:
    owner.key, is_slow = f"key {next(owner.numbers)}".encode(), owner.starts_slowly(owner.revision)
    file = owner.write_file("session-key", owner.key)
    started_at = now()
    await owner.run_valid("secret", "rotate", "session-key", file, may_interrupt=is_slow)
    await owner.check_site(RECOVERY_S)  # The command only starts the updates.
    if not is_slow:
        await owner.inspector.check_uptime(started_at)


# -- data


async def _back_up(owner: Owner) -> None:
    flags = ("--to", owner.cluster.backup_destination, "--stop")
    await owner.run_valid("volume", "backup", owner.volume, *flags, may_interrupt=True)
    await owner.check_site()


@step
async def copied_volume(owner: Owner) -> None:
    """Copy the data to a new volume during maintenance, and deploy a version that uses the copy."""
    revision = owner.new_version()
    revision = replace(revision, volume=f"data{revision.version}")
    with owner.customer.only_browsing():
        await _back_up(owner)
        target = ("--as", f"{STACK}_{revision.volume}", "--node", await owner.find_database_node())
        await owner.run_valid("volume", "restore", owner.volume, *target)
        await owner.deploy(revision, may_interrupt=True)


@step
async def empty_volume(owner: Owner) -> None:
    """Start over on a new volume. A notice that names both volumes counts as the confirmation."""
    revision = owner.new_version()
    revision, orders = replace(revision, volume=f"data{revision.version}"), owner.customer.orders
    with owner.customer.only_browsing():
        await owner.inspector.is_serving(GRACE_S)  # The last order has its response.
        owner.customer.confirm_loss(since=0.0)
        outcome = await owner.start_deployment(revision, may_interrupt=True)
    if f"empty volume {STACK}_{revision.volume}" not in outcome.stderr or f"{owner.volume} " not in outcome.stderr:
        raise Violation(Rule.DATA, f"{len(orders)} rows were left behind without a notice")
    await owner.accept_deployment(revision, outcome)


@step
async def backup_and_restore(owner: Owner) -> None:
    """Back up under load, lose the database's host, and confirm the restore."""
    backed_up_at, node = now(), await owner.find_database_node()
    await _back_up(owner)
    await owner.cluster.power_off(node)
    await _wait_for_issue(owner, f"node {node} is down")
    owner.customer.confirm_loss(since=backed_up_at)
    await owner.run_valid("volume", "restore", "--force", owner.volume, may_interrupt=True)
    await owner.check_site(RECOVERY_S)
    await owner.cluster.power_on(node)
    await owner.check_site(RECOVERY_S)


# -- nodes


@step
async def drain(owner: Owner) -> None:
    node = owner.rng.choice(owner.cluster.nodes)
    has_database = node == await owner.find_database_node()
    may_interrupt = has_database or owner.starts_slowly(owner.revision)
    command = ("node", "drain", *["--move-volumes"] * has_database, node)
    outcome = await owner.run(*command, may_interrupt=may_interrupt)
    # A move doesn't overwrite the copy that a restore has replaced. The owner removes it, as the error suggests.
    while outcome.code and (
        found := re.search(r"don't need that copy, run `swarmctl (volume rm [^`]+)`", outcome.stderr)
    ):
        await owner.run_valid(*found[1].split(), "--force")
        outcome = await owner.run(*command, may_interrupt=may_interrupt)
    require_success(outcome)
    tasks = json.loads((await owner.cluster.swarmctl("node", "ps", "--json", node)).stdout)
    if running := [each["id"] for each in tasks if each["status"]["state"] == "running"]:
        raise Violation(Rule.EXIT_CODE, f"{node} still runs the tasks {running}")
    await owner.check_site(RECOVERY_S if owner.starts_slowly(owner.revision) else GRACE_S)
    await owner.run_valid("node", "activate", node)


@step
async def reboot(owner: Owner) -> None:
    node = owner.rng.choice(owner.cluster.nodes)
    await owner.cluster.power_off(node)
    await owner.cluster.power_on(node)
    await owner.check_site(RECOVERY_S)


# -- uploaded images


async def _upload_application(owner: Owner, name: str, *, replicas: int) -> None:
    """Deploy a new version of another application from its source. Without replicas, only the stores have it."""
    (directory := owner.cluster.directory / name).mkdir(exist_ok=True)
    (directory / "content").write_bytes(owner.rng.randbytes(10_000))
    command = ["sh", "-c", "test -s content && exec sleep 1000000"]
    service = {"x-driver": "process", "build": name, "command": command, "deploy": {"replicas": replicas}}
    service["isolation"] = "process"  # Confined services have another image store.
    file = owner.write_file(f"{name}.yaml", json.dumps({"services": {"app": service}}).encode())
    await owner.run_valid("stack", "deploy", "--no-environment", "--stable", "1s", "-c", file, name)


async def _wait_for_issue(owner: Owner, pattern: str) -> None:
    async def is_reported() -> bool:
        return bool(re.search(pattern, (await owner.cluster.swarmctl("why")).stdout))

    if not await owner.inspector.wait(is_reported, RECOVERY_S):
        raise Violation(Rule.DIAGNOSIS, f"`why` doesn't report {pattern!r}")


def _list_blobs(*state_directories: Path) -> set[str]:
    return {blob.name for each in state_directories for blob in (each / IMAGE_STORE).glob("sha256:*")}


@step
async def disk_pressure(owner: Owner) -> None:
    """Low disks lose a removed application's image, but not that of a stopped one, or of a previous version."""
    directories = owner.cluster.state_directories
    await _upload_application(owner, "blog", replicas=0)
    await _upload_application(owner, "docs", replicas=1)
    before = _list_blobs(*directories)
    await _upload_application(owner, "trial", replicas=1)
    unneeded = _list_blobs(*directories) - before
    assert unneeded, "the upload stored nothing"

    async def is_freed() -> bool:
        return unneeded.isdisjoint(_list_blobs(*directories))

    with owner.cluster.fill_disks():
        await _upload_application(owner, "docs", replicas=1)
        await owner.run_valid("stack", "rm", "trial")
        await _wait_for_issue(owner, "disk")
        if not await owner.inspector.wait(is_freed, RECOVERY_S):
            raise Violation(Rule.UPTIME, "a low disk still has the image of a removed stack")
        await owner.run_valid("stack", "rollback", "--stable", "1s", "docs")
        await owner.run_valid("service", "scale", "blog_app=3")
    await owner.run_valid("stack", "rm", "blog", "docs")
    await owner.check_site()


@step
async def lost_first_node(owner: Owner) -> None:
    """Upload an image to the first node alone, grow to three stores and managers, and then lose that node's host."""
    cluster = owner.cluster
    (first, *others), (own, *directories) = cluster.nodes, cluster.state_directories
    await _upload_application(owner, "blog", replicas=0)  # Creates the image store.
    await owner.run_valid("service", "update", "--constraint-add", f"node.hostname=={first}", "images")
    before = _list_blobs(own)
    await _upload_application(owner, "blog", replicas=0)
    uploaded = _list_blobs(own) - before - _list_blobs(*directories)
    assert uploaded, "the first node doesn't have the only copy"
    await owner.run_valid("service", "update", "--constraint-rm", f"node.hostname=={first}", "images")

    async def count_managers() -> int:
        return len(re.findall("(?i)leader|\\breachable", (await cluster.swarmctl("node", "ls")).stdout))

    async def is_redundant() -> bool:
        return uploaded <= _list_blobs(*directories) and await count_managers() == len(cluster.nodes)

    if had_one_manager := await count_managers() == 1:
        await owner.run_valid("node", "promote", *others)
    if not await owner.inspector.wait(is_redundant, RECOVERY_S):
        raise Violation(Rule.UPTIME, "the cluster lacks three managers, or a second copy of the image")
    await cluster.power_off(first)
    await _wait_for_issue(owner, f"{first} is down")
    await owner.check_site(RECOVERY_S)
    await owner.run_valid("service", "scale", "blog_app=2")
    await cluster.power_on(first)
    await owner.inspector.wait(is_redundant, RECOVERY_S)
    await owner.run_valid("stack", "rm", "blog")
    for node in others if had_one_manager else ():
        await owner.run_valid("node", "demote", node)
    await owner.check_site(RECOVERY_S)
