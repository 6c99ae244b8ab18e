"""The operations of a release run that start releases on the leader: ``stack deploy`` and ``stack rollback``."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count

from swarmbus.client.client import Client
from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.errors import AlreadyExists, ResourceExhausted, Unimplemented
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep, decode_releases
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, encode_user_resource
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.sim.scaling_workload import with_new_version
from tests.sim.world import World

RELEASES_MAX = 24
WATCH_S = 5.0
"""Longer than a crashing version runs."""
IDLE_S = 20.0
UNDISTURBED_CHANCE = 0.5
UNDISTURBED_S = 15.0
"""How long all users can hold back for a release. Otherwise, they would supersede nearly every one."""


class StackReleaser:
    """Starts each release as a new admin, so that checkers can identify its writes."""

    def __init__(self, world: World, stack: str) -> None:
        self._world, self._stack = world, stack
        self._keys: list[bytes] = []
        self._numbers = count()
        self._undisturbed_until = 0.0

    async def create_users(self, client: Client) -> None:
        """Create the users of a new cluster. A backup has none."""
        with suppress(AlreadyExists):
            await client.extensions.create(KIND_SPEC)
        self._keys.clear()
        for name in (f"releaser-{next(self._numbers)}" for _ in range(RELEASES_MAX)):
            user = User(name=name, role=UserRole.ADMIN, public_key=name.encode().ljust(32), ends_at=4e9)
            await client.resources.create(encode_user_resource(user))
            self._keys.insert(0, user.public_key)

    async def prepare(self, client: Client) -> None:
        """Record the existing services as the first release."""
        await self.create_users(client)
        steps = tuple(
            ReleaseStep(verb=PlanAction.LEAVE, name=each.name, service_id=each.id, old=each.spec, spec=each.spec)
            for each in await list_stack_services(Context(client, CallbackReporter(None)), self._stack)
        )
        with self.as_new_user(), suppress(Unimplemented):  # A manager may have an earlier build.
            await client.releases.start(ReleasePlan(stack=self._stack, steps=steps, watch_s=0.0, check_path=""))
        self._undisturbed_until = self._world.loop.time() + UNDISTURBED_S

    @contextmanager
    def as_new_user(self) -> Iterator[None]:
        if not self._keys:
            raise ResourceExhausted("the run has no more users for releases")
        token = IN_NAME_OF.set(self._keys.pop())
        try:
            yield
        finally:
            IN_NAME_OF.reset(token)

    def list_active(self) -> list[str]:
        records = decode_releases(self._world.reference.state.resources.values())
        return [f"release {each.release.number} is {each.status}" for each in records if each.release.state.is_active]

    async def hold_back(self) -> None:
        """Wait while a release is to run undisturbed."""
        while self._world.loop.time() < self._undisturbed_until and self.list_active():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.5)

    def _create_deployment(self, rng: random.Random, client: Client) -> Deployment:
        is_undisturbed = rng.random() < UNDISTURBED_CHANCE
        self._undisturbed_until = self._world.loop.time() + is_undisturbed * UNDISTURBED_S
        # The simulated tasks don't listen on their ports, so there is no HTTP check.
        options = DeployOptions(rolls_back=rng.random() < 0.7, watch_s=WATCH_S, idle_s=IDLE_S, check_path="")
        context = Context(client, CallbackReporter(None), self._world.managers[0].clock)
        return Deployment(context, options, DeploymentObserver())

    async def release(self, rng: random.Random, client: Client, adapt: Callable[[ServiceSpec], ServiceSpec]) -> None:
        """Release new code for all services, and leave as soon as the leader has recorded the release."""
        deployment, steps = self._create_deployment(rng, client), []
        for each in await list_stack_services(deployment.context, self._stack):
            quality = rng.choice(("good", "good", "good", "failing", "crashing", "crashing"))
            spec = adapt(with_new_version(rng, quality)(each.spec))
            steps.append(
                ReleaseStep(verb=PlanAction.UPDATE, name=each.name, service_id=each.id, old=each.spec, spec=spec)
            )
        plan = ReleasePlan(stack=self._stack, steps=tuple(rng.sample(steps, len(steps))))
        with self.as_new_user():
            await client.releases.start(deployment._with_options(plan))

    async def roll_back(self, rng: random.Random, client: Client) -> None:
        """Restore the previous release or a random one, and interrupt the command after a moment."""
        deployment, history = self._create_deployment(rng, client), await client.releases.list(self._stack)
        if not history or self._world.builds.older:  # The command would run the release, and must not be interrupted.
            raise Unimplemented("the cluster may not run releases yet")
        to = str(rng.choice(history).number) if rng.random() < 0.5 else ""
        with self.as_new_user(), suppress(TimeoutError):
            async with asyncio.timeout(rng.uniform(0.5, 3.0)):
                await roll_back_stack(deployment, self._stack, to)
