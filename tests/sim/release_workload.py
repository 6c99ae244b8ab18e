"""The users of a release run, who apply every operation on services in one run, under traffic and faults.

To add an operation, write a method with the signature ``Operation``, and list it in ``OPERATIONS``. To add a checker,
list it in ``ReleaseWorkload.create_checkers``.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import NotFound, SwarmError
from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.model.objects import Config, Secret, Service
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.quotas import QuotaLimits
from swarmbus.kit.model.scaling_specs import CanaryStep
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    FileTarget,
    HttpConfig,
    IngressConfig,
    SecretReference,
    SecretSpec,
    ServiceSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import Availability, FailureAction, Role, UpdateState
from swarmbus.kit.model.workloads.canary import can_abort_update, is_update_held, with_stable_spec
from swarmbus.kit.state.transaction_checks import is_being_updated
from tests.sim.checkers import all_checkers
from tests.sim.checkers.autoscaling import Autoscaling
from tests.sim.checkers.harm import REPORTED_WITHIN_S, HarmfulReleases, TaskOptions, get_version_headers
from tests.sim.checkers.promotions import Promotions, get_code
from tests.sim.checkers.rotations import Rotations
from tests.sim.checkers.stack_releases import StackReleases
from tests.sim.driver import BAD_SECRET
from tests.sim.promise import Checker
from tests.sim.scaling_workload import API_RATES, deploy_version, draw_http_service, with_range
from tests.sim.stack_releases import StackReleaser
from tests.sim.traffic import Harm, Traffic, is_bad
from tests.sim.workload import Workload
from tests.sim.world import World

STACK = "shop"
SERVICES = ("shop_web", "shop_api")
SECRETS = ("shop_key", "shop_token")
CONFIG = "shop_settings"
TIMED, MANUAL = CanaryStep(percent=25, duration_s=4), CanaryStep(percent=50, is_manual=True)
STEPS = ((TIMED, MANUAL), (MANUAL,), (TIMED, replace(TIMED, percent=50)), ())
"""The canary steps that a service can have. The first service always has some."""
USERS = 2
POLL_INTERVAL_S = 0.5
RESTORE_CHANCE = 0.4
QUIET_RATE = 0.25
"""The requests per second in a quiet run, which are too few to give a release a baseline error ratio."""


class ReleaseWorkload:
    def __init__(self, world: World) -> None:
        self.world, self.traffic = world, Traffic(world)
        self._rng = random.Random(f"{world.seed}/releases")
        self._clients = Workload(world, users=0)
        self._promotions = Promotions()
        self._releaser = StackReleaser(world, STACK)
        self._backups: list[tuple[BackupItem, ...]] = []
        self._specs: dict[str, list[ServiceSpec]] = {name: [] for name in SERVICES}
        """The stable specs that each service has had, as a release history stores them."""
        self._users: list[asyncio.Task[None]] = []
        self.done: Counter[str] = Counter()
        self.is_quiet = world.seed % 2 == 0
        """Whether the run has little traffic, changes a port option with each version, and ends with a harmful one."""

    def create_checkers(self) -> tuple[Checker, ...]:
        """Return the checkers for a new cluster. The record of promotions outlives a cluster."""
        quiet = (HarmfulReleases(self.traffic), TaskOptions()) if self.is_quiet else ()
        return *all_checkers(), Autoscaling(self.traffic), Rotations(), StackReleases(), self._promotions, *quiet

    # -- lifecycle

    async def prepare(self) -> None:
        """Create the services, start their load, and back up the cluster, before the faults start."""
        async with self._clients.client(self.world.managers[0]) as client:
            secrets = [await client.secrets.create(SecretSpec(annotations=_annotate(n), data=b"1")) for n in SECRETS]
            config = await client.configs.create(ConfigSpec(annotations=_annotate(CONFIG), data=b"1"))
            for index, name in enumerate(SERVICES):
                await client.services.create(self._draw_spec(index, secrets, config))
                self.traffic.set_rate(name, QUIET_RATE if self.is_quiet else API_RATES[1])
            await self._releaser.prepare(client)
            await self._back_up(self._rng, client, "")
        self.world.spawn(self.traffic.run())

    def _draw_spec(self, index: int, secrets: list[Secret], config: Config) -> ServiceSpec:
        rng, name = self._rng, SERVICES[index]
        spec = draw_http_service(rng, name, 8001 + index, rng.choice(STEPS if index else STEPS[:-1]))
        action = FailureAction.ROLLBACK if spec.update.canary else rng.choice(tuple(FailureAction))
        update = replace(spec.update, failure_action=action, delay_s=rng.choice((0, 2)), monitor_s=rng.choice((0.5, 3)))
        container = replace(
            spec.task.container,
            secrets=tuple(
                SecretReference(secret_id=each.id, secret_name=each.name, target=FileTarget(name=each.name))
                for each in secrets[: rng.choice((1, 2))]
            ),
            configs=(ConfigReference(config_id=config.id, config_name=CONFIG, target=FileTarget(name=CONFIG)),),
        )
        rollback = replace(spec.rollback, failure_action=rng.choice((FailureAction.PAUSE, FailureAction.CONTINUE)))
        task = replace(spec.task, container=container)
        spec = replace(spec, annotations=_annotate(name), task=task, update=update, rollback=rollback)
        return with_range(spec, 1, 5, 3.0) if rng.random() < 0.5 else spec

    def start_users(self) -> None:
        pause_s = self._rng.choice((0.5, 1.5, 3.0))
        self._users = [self.world.spawn(self._use(self._rng.getrandbits(48), pause_s)) for _ in range(USERS)]

    async def stop_users(self) -> None:
        for user in self._users:
            user.cancel()
        await asyncio.wait(self._users)

    async def _use(self, seed: int, pause_s: float) -> None:
        rng, weights = random.Random(seed), [weight for _, weight in OPERATIONS.values()]
        while True:
            await asyncio.sleep(rng.expovariate(1 / pause_s))
            await self._releaser.hold_back()
            name, service = rng.choices(list(OPERATIONS), weights)[0], rng.choice(SERVICES)
            await self._apply(name, OPERATIONS[name][0], rng, service)

    async def _apply(self, name: str, operation: Operation, rng: random.Random, service: str = "") -> bool:
        """Apply an operation through any manager, and return whether it succeeded."""
        try:
            async with self._clients.client(rng.choice(self.world.managers)) as client:
                await operation(self, rng, client, service)
        except SwarmError as error:
            self.world.trace.note("user", f"{name} {service}: {type(error).__name__}: {error}")
            return False
        self.done[name] += 1
        self.world.trace.note("user", f"{name} {service}")
        return True

    async def restore_cluster(self, seconds: float) -> None:
        """In some runs, lose all hosts within ``seconds``, and restore a backup on new ones."""
        world, rng = self.world, self._rng
        if rng.random() >= RESTORE_CHANCE:
            return
        await asyncio.sleep(seconds * rng.uniform(0.3, 0.7))
        await self.stop_users()
        await self._apply("back up", ReleaseWorkload._back_up, rng)
        parts = self._backups[-1] if rng.random() < 0.7 else rng.choice(self._backups)
        world.trace.note("fault", "all hosts are lost")
        for node in world.workers:
            node.leave()
        world.replace_cluster(self.create_checkers())
        while world.reference.state.cluster is None:  # noqa: ASYNC110 - polling is free in virtual time
            await asyncio.sleep(POLL_INTERVAL_S)
        for _ in range(rng.choice((1, 2))):
            await world.join_node(world.add_node(Role.WORKER))

        async def restore(_: ReleaseWorkload, rng: random.Random, client: Client, name: str) -> None:
            await client.backups.restore(parts)

        while not await self._apply("cluster restore", restore, rng):  # noqa: ASYNC110 - a retry
            await asyncio.sleep(POLL_INTERVAL_S)
        while not await self._apply("create users", ReleaseWorkload._create_users, rng):  # noqa: ASYNC110 - a retry
            await asyncio.sleep(POLL_INTERVAL_S)
        self.start_users()

    async def _create_users(self, rng: random.Random, client: Client, name: str) -> None:
        await self._releaser.create_users(client)

    async def finish_updates(self) -> None:
        """After the faults, remove the quota, activate the nodes, and bring every service to a working version."""
        while not await self._apply("lift limits", ReleaseWorkload._lift_limits, self._rng):  # noqa: ASYNC110 - a retry
            await asyncio.sleep(POLL_INTERVAL_S)
        while True:
            await asyncio.sleep(4 * POLL_INTERVAL_S)
            for name in self._list_wrong_secrets():
                await self._apply("correct secret", ReleaseWorkload._correct_secret, self._rng, name)
            for name in SERVICES:
                if _needs_user(self.world.reference.state.find_service_by_name(name)):
                    await self._apply("finish", ReleaseWorkload._finish_update, self._rng, name)

    async def release_harmful_version(self) -> None:
        """Start a timed canary release that fails requests, and wait until it is promoted, paused, or rolled back."""
        rng, name = self._rng, SERVICES[0]
        steps = rng.choice(((TIMED,), STEPS[2], (replace(TIMED, percent=0), replace(TIMED, percent=100))))
        action, load = rng.choice(tuple(FailureAction)), self.traffic.loads[name]
        load.harm = rng.choice(tuple(Harm))

        def adapt(spec: ServiceSpec) -> ServiceSpec:
            update = replace(spec.update, canary=steps, failure_action=action)
            return self._set_port_options(replace(spec, update=update))

        def is_running() -> bool:
            service = self.world.reference.state.find_service_by_name(name)
            status = None if service is None else service.update_status
            return status is not None and status.canary is not None and status.state is UpdateState.UPDATING

        async with self._clients.client(self.world.managers[0]) as client:
            await deploy_version(rng, client, name, adapt=adapt)
        self.done["harmful release"] += 1
        interruption = rng.choice((None, ReleaseWorkload._scale, ReleaseWorkload._correct_secret))
        await asyncio.sleep(POLL_INTERVAL_S)
        while is_running():
            await asyncio.sleep(POLL_INTERVAL_S)
            if interruption and load.harmed_at:  # No further request can provide the evidence again.
                self.traffic.set_rate(name, 0)
                await asyncio.sleep(REPORTED_WITHIN_S)
                is_rotation = interruption is ReleaseWorkload._correct_secret
                await self._apply("interrupt", interruption, rng, SECRETS[0] if is_rotation else name)
                interruption = None

    def list_unsettled_services(self) -> list[str]:
        wrong = [f"{name} has a wrong value" for name in self._list_wrong_secrets()]
        return (
            wrong
            + self._releaser.list_active()
            + [
                f"{service.name} has the update {service.update_status}"
                for service in self.world.reference.state.services.values()
                if is_being_updated(service) or _needs_user(service)
            ]
        )

    def _list_wrong_secrets(self) -> list[str]:
        """Return the names of the secrets that a service's spec uses with a value that its tasks reject."""
        state = self.world.reference.state
        used = {each.secret_id for service in state.services.values() for each in service.spec.task.container.secrets}
        return sorted(
            {each.name for each in state.secrets.values() if each.id in used and each.spec.data == BAD_SECRET}
        )

    async def _correct_secret(self, rng: random.Random, client: Client, name: str) -> None:
        await client.secrets.rotate(name, rng.randbytes(8))

    async def _lift_limits(self, rng: random.Random, client: Client, name: str) -> None:
        with suppress(NotFound):
            await client.quotas.remove(STACK)
        for node in self.world.workers:
            await client.nodes.set_availability(node.node_id, Availability.ACTIVE)

    async def _finish_update(self, rng: random.Random, client: Client, name: str) -> None:
        service = await client.services.get(name)
        status = service.update_status
        is_stable_good = not is_bad(with_stable_spec(service).spec.task)
        if is_update_held(service) and can_abort_update(service) and is_stable_good and rng.random() < 0.5:
            await client.services.abort(name)
        elif is_bad(service.spec.task):
            await deploy_version(rng, client, name, adapt=self._set_port_options)
        elif status is not None and (status.state is UpdateState.UPDATING or is_paused_without_evidence(status)):
            await self._promote(rng, client, name)
        else:
            await self._resume(rng, client, name)

    # -- operations

    async def _update(self, rng: random.Random, client: Client, name: str) -> None:
        """Deploy new code, which starts a canary release if the service has steps."""
        self._specs[name].append(with_stable_spec(await client.services.get(name)).spec)
        quality = rng.choice(("good", "good", "failing", "crashing"))
        await deploy_version(rng, client, name, quality, self._set_port_options)

    def _set_port_options(self, spec: ServiceSpec) -> ServiceSpec:
        ingress = IngressConfig(http=HttpConfig(request_headers=get_version_headers(spec) if self.is_quiet else ()))
        return replace(spec, endpoint=replace(spec.endpoint, ports=(replace(spec.endpoint.ports[0], ingress=ingress),)))

    async def _redeploy(self, rng: random.Random, client: Client, name: str) -> None:
        """Deploy an earlier task template, with the secret versions that it had."""
        if self._specs[name]:
            task = rng.choice(self._specs[name]).task
            await client.services.update(name, lambda spec: self._set_port_options(replace(spec, task=task)))

    async def _release(self, rng: random.Random, client: Client, name: str) -> None:
        await self._releaser.release(rng, client, self._set_port_options)

    async def _roll_back_stack(self, rng: random.Random, client: Client, name: str) -> None:
        await self._releaser.roll_back(rng, client)

    async def _promote(self, rng: random.Random, client: Client, name: str) -> None:
        service = await client.services.get(name)
        self._promotions.requested.add((name, get_code(service.spec)))
        await client.services.promote(name, full=rng.random() < 0.5, version=service.meta.version)

    async def _abort(self, rng: random.Random, client: Client, name: str) -> None:
        await client.services.abort(name)

    async def _pause(self, rng: random.Random, client: Client, name: str) -> None:
        await client.services.pause(name)

    async def _resume(self, rng: random.Random, client: Client, name: str) -> None:
        await client.services.resume(name)

    async def _roll_back(self, rng: random.Random, client: Client, name: str) -> None:
        await client.services.rollback(name)

    async def _rotate_secret(self, rng: random.Random, client: Client, name: str) -> None:
        await client.secrets.rotate(rng.choice(SECRETS), BAD_SECRET if rng.random() < 0.2 else rng.randbytes(8))

    async def _rotate_config(self, rng: random.Random, client: Client, name: str) -> None:
        await client.configs.rotate(CONFIG, rng.randbytes(8))

    async def _scale(self, rng: random.Random, client: Client, name: str) -> None:
        await client.services.scale(name, rng.randint(1, 5))

    async def _autoscale(self, rng: random.Random, client: Client, name: str) -> None:
        self.traffic.set_rate(name, QUIET_RATE if self.is_quiet else rng.choice(API_RATES))
        await client.services.autoscale(name, rng.randint(1, 2), rng.randint(3, 6))

    async def _drain(self, rng: random.Random, client: Client, name: str) -> None:
        availability = rng.choice((Availability.DRAIN, Availability.ACTIVE))
        await client.nodes.set_availability(rng.choice(self.world.workers).node_id, availability)

    async def _set_quota(self, rng: random.Random, client: Client, name: str) -> None:
        await client.quotas.set(STACK, QuotaLimits(tasks=rng.choice((6, 10, 14, 100))))

    async def _back_up(self, rng: random.Random, client: Client, name: str) -> None:
        self._backups.append(await client.backups.read())


Operation = Callable[[ReleaseWorkload, random.Random, Client, str], Awaitable[None]]
"""A user's request. The last argument is the name of a random service."""
OPERATIONS: dict[str, tuple[Operation, float]] = {
    "update": (ReleaseWorkload._update, 3.0),
    "redeploy": (ReleaseWorkload._redeploy, 0.7),
    "release": (ReleaseWorkload._release, 3.0),
    "stack rollback": (ReleaseWorkload._roll_back_stack, 1.0),
    "promote": (ReleaseWorkload._promote, 1.5),
    "abort": (ReleaseWorkload._abort, 1.0),
    "pause": (ReleaseWorkload._pause, 1.5),
    "resume": (ReleaseWorkload._resume, 1.0),
    "rollback": (ReleaseWorkload._roll_back, 1.5),
    "rotate secret": (ReleaseWorkload._rotate_secret, 2.0),
    "rotate config": (ReleaseWorkload._rotate_config, 0.7),
    "scale": (ReleaseWorkload._scale, 1.0),
    "autoscale": (ReleaseWorkload._autoscale, 1.0),
    "drain": (ReleaseWorkload._drain, 0.7),
    "quota": (ReleaseWorkload._set_quota, 0.5),
    "back up": (ReleaseWorkload._back_up, 0.5),
}
"""Each operation with its weight. A change to this table changes what the saved release seeds do."""


def _annotate(name: str) -> Annotations:
    return Annotations(name=name, labels={STACK_LABEL: STACK})


def _needs_user(service: Service | None) -> bool:
    return service is not None and (is_update_held(service) or is_bad(service.spec.task))
