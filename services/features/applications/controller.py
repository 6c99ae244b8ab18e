"""Registers the request handlers of applications, and runs their work on the leader."""

from __future__ import annotations

import asyncio

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.features.applications.cluster_builds.coordinator import BuildCoordinator
from swarmbus.features.applications.git.follow.controller import FollowController


class _ApplicationsController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._controllers: list[Controller] = [
            BuildCoordinator(dependencies),
            FollowController(dependencies),
        ]

    async def run_as_leader(self) -> None:
        async with asyncio.TaskGroup() as group:
            for each in self._controllers:
                group.create_task(each.run_as_leader())


PART = ControllerPart(start=_ApplicationsController)
