"""The simulator's driver, whose fake tasks appear real, so that gateways route to their ports."""

from __future__ import annotations

from dataclasses import replace

from swarmbus.agent.drivers.api import Failed, Handle, Observed, TaskBundle
from swarmbus.agent.drivers.fake import FakeController, FakeDriver
from tests.support.fakes.app_files import WithoutAppFiles

BAD_SECRET = b"wrong"
"""Tasks fail to start with a secret that has this value."""


class SimDriver(FakeDriver):
    async def controller(self, bundle: TaskBundle, handle: Handle | None = None) -> FakeController:
        return SimController(self._open(), bundle, self._volumes_dir)


class SimController(FakeController, WithoutAppFiles):
    async def start(self) -> Handle:
        if any(each.data == BAD_SECRET for each in self._bundle.payloads):
            raise Failed("the secret is wrong")
        return await super().start()

    async def inspect(self) -> Observed:
        return replace(await super().inspect(), container_id=f"sim-{self._bundle.id}", has_network=True)
