"""``stack plan`` predicts the effects of ``stack deploy``, for random stacks and random edits."""

from __future__ import annotations

import asyncio
import io
import json
import random
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.cli.stack import stack as verbs
from swarmbus.client.client import Client
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.specs import Annotations, NodeSpec, Replicated, is_job
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.releases.workflows.stack.last_applied import compute_fingerprint, get_stored_fingerprint
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.simulated_control import SwarmTime, client_of

EDITS = 6
"""The number of consecutive deployments of each stack."""


@dataclass
class User:
    """A user with a stack file and ``swarmctl``."""

    swarm: MemorySwarm
    client: Client
    file: Path

    async def run(self, verb: str, *flags: str) -> str:
        """Run a ``stack`` subcommand and return its output. Raises the cluster's error if the command is rejected."""
        command = next(each for each in verbs.COMMANDS if each.name == verb)
        parser = CommandParser("swarmctl", "")
        command.arguments(parser)
        out = io.StringIO()
        output = CommandOutput(out=out, err=io.StringIO())
        context = Context(client=self.client, output=output, clock=SwarmTime(self.swarm))
        await command.run(context, parser.read([*flags, "-c", str(self.file), "s"]))
        return out.getvalue()


MODES = {"a": "replicated", "b": "replicated", "c": "global", "d": "replicated-job"}
OPTIONAL_KEYS: tuple[tuple[float, str, tuple[Any, ...]], ...] = (
    (0.3, "deploy.placement.constraints", (["node.labels.zone==a"], ["node.labels.zone==b"])),
    (0.2, "deploy.placement.max_replicas_per_node", (1, 2)),
    (0.1, "deploy.placement.x-strategy", ("pack",)),
    (0.1, "deploy.placement.x-affinity", (["other"],)),
    (0.1, "deploy.placement.x-anti-affinity", (["s_a"], ["other"])),
    (0.3, "deploy.resources.reservations.memory", ("1g", "6g")),
    (0.1, "deploy.labels", ({"x": "1"}, {"x": "2"})),
    (0.3, "configs", (["site"],)),
    (0.2, "secrets", (["pw"],)),
    (0.3, "networks", (["back"],)),
    (0.3, "ports", (["8080:80"], ["8081:80"], ["8082:80"], ["8083:80", "80"], ["80"])),
    (0.2, "depends_on", (["a"],)),
)
"""Optional service keys, each with its probability and possible values."""


def random_stack(rng: random.Random) -> dict[str, Any]:
    """Return a random stack file. Consecutive files are similar."""
    content: dict[str, Any] = {
        "configs": {"site": {"content": rng.choice("ab")}},
        "secrets": {"pw": {"content": rng.choice("ab")}},
        "networks": {"back": None},
    }
    gone = {key for key in content if rng.random() < 0.2}
    services = {name: random_service(rng, name) for name in MODES if name == "a" or rng.random() < 0.8}
    for service in services.values():
        for key in gone:
            service.pop(key, None)
    return {"services": services, **{key: value for key, value in content.items() if key not in gone}}


def random_service(rng: random.Random, name: str) -> dict[str, Any]:
    """Return a random service. A given name always has the same mode."""
    service: dict[str, Any] = {"x-driver": "fake", "image": rng.choice(["x:1", "x:1", "x:2"])}
    service["deploy"] = {"mode": MODES[name]}
    if name != "c":
        service["deploy"]["replicas"] = rng.randint(0, 4)
    if name != "d":
        order, delay = rng.choice(["start-first", "stop-first"]), rng.choice(["0s", "1m"])
        service["deploy"]["update_config"] = {"parallelism": rng.randint(0, 2), "delay": delay, "order": order}
    for odds, path, choice in OPTIONAL_KEYS:
        if rng.random() < odds and not (name == "a" and path == "depends_on"):
            *above, key = path.split(".")
            section = service
            for part in above:
                section = section.setdefault(part, {})
            section[key] = rng.choice(choice)
    return service


Effects = dict[str, dict[str, Any]]


def active_tasks(swarm: MemorySwarm, since: frozenset[str]) -> dict[str, dict[str, str]]:
    """Return each service's tasks with their nodes: those that are running or pending, and those that completed since
    the start.
    """
    found: dict[str, dict[str, str]] = {name: {} for name in specs(swarm)}
    for task in swarm.state.tasks.values():
        state = task.status.state
        is_live = task.desired_state <= TaskState.COMPLETE and not state.terminal
        if is_live or (state is TaskState.COMPLETE and task.id not in since):
            service = swarm.state.services[task.service_id]
            found[service.spec.annotations.name][task.id] = task.node_id or ""
    return found


def effects(before: dict[str, dict[str, str]], after: dict[str, dict[str, str]]) -> Effects:
    """Return the actual effects on each affected service, in the format of a plan."""
    found: Effects = {}
    for name in sorted({*before, *after}):
        old, new = before.get(name, {}), after.get(name, {})
        fresh, gone = len(new.keys() - old.keys()), len(old.keys() - new.keys())
        if fresh or gone:
            found[name] = {
                "started": max(0, fresh - gone),
                "stopped": max(0, gone - fresh),
                "replaced": min(fresh, gone),
                "places": sorted(Counter(node for node in new.values() if node).values()),
                "waiting": sum(not node for node in new.values()),
            }
    return found


def predicted_effects(plan: dict[str, Any]) -> Effects:
    """Return a plan's predicted effects.

    Ties between nodes are broken randomly, so only the task counts are compared.
    """
    return {
        name: {
            **{key: effect.get(key, 0) for key in ("started", "stopped", "replaced")},
            "places": sorted(effect.get("places", {}).values()),
            "waiting": sum(int(why.partition(" ")[0]) for why in effect.get("waiting", ())),
        }
        for name, effect in plan["effects"].items()
    }


def specs(swarm: MemorySwarm) -> dict[str, Any]:
    return {each.spec.annotations.name: each.spec for each in swarm.state.services.values()}


async def check_edit(user: User, flags: list[str]) -> None:
    """Plan, deploy, wait for convergence, and compare the result with the plan."""
    swarm = user.swarm
    errors = []
    plan: dict[str, Any] = {}
    before, since = specs(swarm), frozenset(swarm.state.tasks)
    tasks = active_tasks(swarm, since)
    for verb in (["plan", "--json"], ["deploy", "-d"]):
        try:
            output = await user.run(*verb, *flags)
            plan = plan or json.loads(output)
        except SwarmError as error:
            errors.append(str(error))
    swarm.advance_time(3600)
    if errors:
        assert errors == [errors[0]] * 2, "the plan must fail with the same error as the deployment"
        return
    after = specs(swarm)
    verbs_of = {step["name"]: step["verb"] for step in plan["steps"]}
    assert after.keys() - before.keys() == {name for name, verb in verbs_of.items() if verb == "create"}
    assert before.keys() - after.keys() == {name for name, verb in verbs_of.items() if verb == "remove"}
    assert predicted_effects(plan) == effects(tasks, active_tasks(swarm, since))
    # Objects that were still in use during the update are removed by the next deployment.
    await user.run("deploy", "-d", *flags)
    again = json.loads(await user.run("plan", "--json", *flags))
    assert {step["verb"] for step in [*again["steps"], *again.get("payloads", ())]} <= {"leave"}
    assert again["effects"] == {}
    marks = {
        name: (get_stored_fingerprint(spec), compute_fingerprint(spec))
        for name, spec in specs(swarm).items()
        if name in verbs_of
    }
    assert all(output == seen for output, seen in marks.values()), "no service may be reported as manually changed"
    resting = dict(swarm.state.tasks)
    swarm.become_leader()
    swarm.settle()
    assert dict(swarm.state.tasks) == resting, "a new leader must make no changes"


def change_random_node(rng: random.Random, swarm: MemorySwarm) -> None:
    """Apply a random operator action or fault to a node."""
    name = rng.choice(sorted(swarm.state.nodes))
    spec = swarm.state.nodes[name].spec
    match rng.choice(["availability", "label", "state"]):
        case "availability":
            swarm.change_node(name, spec=replace(spec, availability=rng.choice(list(Availability))))
        case "label":
            labels = {"zone": rng.choice("ab")}
            swarm.change_node(name, spec=replace(spec, annotations=replace(spec.annotations, labels=labels)))
        case _ if name in swarm.responsive_nodes:
            swarm.lose_node(name)
        case _:
            swarm.set_node_state(name, NodeState.READY)
            swarm.responsive_nodes.add(name)


async def edits(seed: int, file: Path) -> None:
    """Deploy a sequence of random stacks to a random cluster."""
    rng = random.Random(seed)
    swarm = MemorySwarm(nodes=0, seed=seed)
    for number in range(rng.randint(1, 4)):
        zone = {"zone": "ab"[number % 2]}
        swarm.add_node(f"n{number}", spec=NodeSpec(annotations=Annotations(labels=zone)))
    swarm.behavior = lambda task: TaskState.COMPLETE if is_job(swarm.state.services[task.service_id].spec) else None
    swarm.create_service(a_service_spec("other", mode=Replicated(replicas=2)))
    swarm.settle()
    async with client_of(swarm) as client:
        user = User(swarm, client, file)
        for _ in range(EDITS):
            if rng.random() < 0.4:
                change_random_node(rng, swarm)
                swarm.advance_time(3600)
            file.write_text(yaml.safe_dump(random_stack(rng)))
            await check_edit(user, ["--prune"] if rng.random() < 0.5 else [])


@pytest.mark.parametrize("seed", range(8))
def test_deploy_effects_match_plan(seed: int, tmp_path: Path) -> None:
    asyncio.run(edits(seed, tmp_path / "stack.yaml"))
