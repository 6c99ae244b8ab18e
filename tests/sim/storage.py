"""The storage backend of simulated cluster volumes, and the driver that each simulated node uses for it.

Like real storage, it rejects out-of-order steps and attaching a single-node volume to a second node. A step that would
harm data violates an invariant: deleting a volume that no user removed, or detaching one that is still mounted. A
driver is a separate process: it takes time, fails occasionally, and keeps running if its caller is killed or halted.
"""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import TYPE_CHECKING

from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.storage.volumes import AccessScope
from swarmbus.kit.runtime.drivers.volume_driver import (
    DriverInfo,
    VolumeDriver,
    VolumeDriverRegistry,
    VolumeDriverRequest,
    VolumeDriverResponse,
)
from tests.sim.promise import Broken

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

DRIVER = "disk"
PROMISE = "a volume is never lost and is attached only where allowed"
STEP_MAX_S = 0.1
FAILS = 0.08
"""The fraction of steps that fail while faults are enabled."""


class Storage:
    """All volumes, with the nodes to which they are attached and those that have them mounted."""

    def __init__(self, world: World) -> None:
        self.rng = random.Random(f"{world.seed}/storage")
        self.attached: dict[str, set[str]] = {}
        """The nodes to which each created volume is attached."""
        self.staged: set[tuple[str, str]] = set()
        self.published: set[tuple[str, str]] = set()
        self._world = world

    def unmount(self, node: str) -> None:
        """Drop a host's mounts after a power loss."""
        self.staged = {held for held in self.staged if held[1] != node}
        self.published = {held for held in self.published if held[1] != node}

    def do(self, step: str, request: VolumeDriverRequest) -> VolumeDriverResponse:
        """Perform a step. Raises FailedPrecondition as real storage would, or ``Broken`` if an invariant is violated."""
        volume, node = request.volume_id or request.name, request.node_id
        held = (volume, node)
        self._world.trace.note("storage", f"{step} {volume} {node}".rstrip())
        match step:
            case "create":
                self.attached.setdefault(volume, set())
            case "delete":
                self._delete(volume)
            case "attach":
                self._attach(volume, node, request.access_mode.scope)
            case "detach":
                if held in self.staged and self._world.nodes[node].node_id in self._world.reference.state.nodes:
                    raise Broken(PROMISE, f"{volume} was detached from {node}, which has it mounted")
                self.staged.discard(held)
                self.published.discard(held)
                self.attached.get(volume, set()).discard(node)
            case "stage":
                self._require(node in self.attached.get(volume, ()), f"{volume} is not attached to {node}")
                self.staged.add(held)
            case "publish":
                self._require(held in self.staged, f"{volume} is not staged on {node}")
                self.published.add(held)
            case "unpublish":
                self.published.discard(held)
            case "unstage":
                self._require(held not in self.published, f"{volume} is in use on {node}")
                self.staged.discard(held)
            case other:
                raise AssertionError(f"unknown driver step {other}")
        return VolumeDriverResponse(volume_id=volume)

    def _attach(self, volume: str, node: str, scope: AccessScope) -> None:
        self._require(volume in self.attached, f"volume {volume} does not exist")
        others = self.attached[volume] - {node}
        self._require(
            scope is AccessScope.MULTI_NODE or not others, f"{volume} is attached to {', '.join(sorted(others))}"
        )
        self.attached[volume].add(node)

    def _delete(self, volume: str) -> None:
        known = [v for v in self._world.reference.state.volumes.values() if v.spec.annotations.name == volume]
        if any(not each.pending_delete for each in known):
            raise Broken(PROMISE, f"{volume} was deleted without a user's request")
        self._require(not self.attached.get(volume), f"{volume} is attached")
        self.attached.pop(volume, None)

    def _require(self, condition: bool, message: str) -> None:
        if not condition:
            raise FailedPrecondition(message)


class SimVolumeDrivers(VolumeDriverRegistry):
    """A node's volume drivers, of which there is exactly one."""

    def __init__(self, node: SimNode) -> None:
        super().__init__(Path())
        self._driver = SimVolumeDriver(node)

    def find(self, name: str) -> VolumeDriver:
        """Return the driver."""
        assert name == DRIVER, "the workload requests no other kind of volume"
        return self._driver

    def names(self) -> tuple[str, ...]:
        """Return the driver's name."""
        return (DRIVER,)


class SimVolumeDriver(VolumeDriver):
    """One node's driver for the simulated storage."""

    def __init__(self, node: SimNode) -> None:
        super().__init__(Path(DRIVER))
        self._node = node

    async def info(self) -> DriverInfo:
        """Return the driver's capabilities."""
        return DriverInfo(attaches=True, stages=True, node_id=self._node.name)

    async def run_operation(self, name: str, request: VolumeDriverRequest) -> VolumeDriverResponse:
        """Run one step as a separate process."""
        response: asyncio.Future[VolumeDriverResponse | SwarmError] = asyncio.get_running_loop().create_future()
        self._node.world.spawn(self._run_step(name, request, response))
        result = await response
        if isinstance(result, SwarmError):
            raise result
        return result

    async def _run_step(
        self, name: str, request: VolumeDriverRequest, response: asyncio.Future[VolumeDriverResponse | SwarmError]
    ) -> None:
        world, boot = self._node.world, self._node.boots
        storage = world.storage
        result: VolumeDriverResponse | SwarmError
        await asyncio.sleep(storage.rng.uniform(0.0, STEP_MAX_S))
        if not self._node.up or self._node.boots != boot:
            return
        try:
            if world.faulty and storage.rng.random() < FAILS:
                raise FailedPrecondition("the storage is busy")
            result = storage.do(name, request)
        except SwarmError as error:
            result = error
        await asyncio.sleep(storage.rng.uniform(0.0, STEP_MAX_S))
        if not response.done():
            response.set_result(result)
