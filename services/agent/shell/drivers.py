"""Manages this node's drivers: loads and unloads them while the agent runs, and tracks their health and capabilities.

Each driver reports its health and capabilities as a ``Fingerprint``. This module is used by ``shell.tasks`` (to find a
task's driver), ``shell.app`` (to set which drivers are loaded), and ``shell.session`` (to report what the node can
run).

A driver that fails to load is logged, skipped, and retried at the next refresh. A driver whose background work fails is
reloaded. In both cases, the other drivers keep working and all tasks keep running.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import aclosing
from dataclasses import replace

from msgspec import Struct

from swarmbus.agent.core.node_description import DriverFacts
from swarmbus.agent.drivers import api, create_driver
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

FINGERPRINT_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = 20.0
"""Timeout for loading, unloading, and recovering a driver, so that a hung driver doesn't block the others."""


class NoSuchDriver(api.Rejected):
    """This node has no driver of that name."""


class _LoadedDriver(Struct):
    driver: api.Driver
    fingerprint: api.Fingerprint
    last_healthy: api.Fingerprint
    """The most recent status that the driver reported while it was healthy."""
    owner: TaskOwner
    """Owns the driver's background tasks."""
    watch: asyncio.Task[None] | None = None
    recovered: bool = False
    """Whether ``recover`` has run since the driver became healthy."""
    broken: bool = False
    """Whether the driver's background work has failed, so that it must be reloaded."""


class TaskDriverRegistry:
    def __init__(self, context: api.DriverContext, create_driver: Callable[[str], api.Driver] = create_driver) -> None:
        self._create_driver = create_driver
        self.changed = asyncio.Event()
        """Set when a driver's status changes. The task that handles the change clears it."""
        self._context = context
        self._log = Log("drivers")
        self._loaded: dict[str, _LoadedDriver] = {}
        self._failed: dict[str, str] = {}
        """The reason that each driver failed to load at the last refresh, by name."""

    async def reconcile(self, wanted: Collection[str], release: Callable[[str], Awaitable[None]]) -> None:
        """Load these drivers and unload all others.

        ``release`` is called for each removed driver once ``find`` stops returning it.
        """
        to_remove = [name for name, loaded in self._loaded.items() if name not in wanted or loaded.broken]
        for name in to_remove:
            loaded = self._loaded.pop(name)
            await release(name)
            await self._unload_and_stop_watching(loaded)
        to_load = [name for name in wanted if name not in self._loaded]
        before = len(self._loaded)
        await asyncio.gather(*(self._load(name) for name in to_load))
        if to_remove or len(self._loaded) > before or self.get_drivers_pending_recovery():
            self.changed.set()

    async def unload(self) -> None:
        for loaded in self._loaded.values():
            await self._unload_and_stop_watching(loaded)

    def find(self, name: str) -> api.Driver:
        loaded = self._loaded.get(name)
        if loaded is None:
            raise NoSuchDriver(
                f"this node has no driver {name!r} (available: {', '.join(sorted(self._loaded)) or 'none'})"
            )
        return loaded.driver

    def is_loaded(self, name: str) -> bool:
        return name in self._loaded

    def problem(self, name: str) -> str:
        """Return the reason that a driver can't list its tasks now, or an empty string if it can."""
        loaded = self._loaded.get(name)
        if loaded is None:
            return self._failed.get(name, f"this node has no driver {name!r}")
        return "" if loaded.fingerprint.healthy else loaded.fingerprint.reason

    def get_volume_capable_drivers(self) -> dict[str, api.SupportsVolumes]:
        """Return the drivers whose engines manage volumes, by name."""
        drivers = {name: loaded.driver for name, loaded in self._loaded.items()}
        return {name: driver for name, driver in drivers.items() if isinstance(driver, api.SupportsVolumes)}

    def get_caching_drivers(self) -> dict[str, api.SupportsCleanup]:
        """Return the drivers that cache images and have been available, by their names for messages."""
        drivers = {name: loaded.driver for name, loaded in self._loaded.items() if loaded.last_healthy.healthy}
        return {f"the {name} driver": each for name, each in drivers.items() if isinstance(each, api.SupportsCleanup)}

    def describe_drivers(self) -> dict[str, DriverFacts]:
        """Return the availability, resources, and engine details of each driver, for the node's description.

        While an engine is unreachable, its tasks keep running. The resources and engine details therefore come from the
        driver's last healthy report until the engine is back.
        """
        return {
            name: DriverFacts(
                is_available=loaded.fingerprint.healthy,
                generic=loaded.last_healthy.resources.generic,
                unenforced=loaded.last_healthy.unenforced,
                engine=loaded.last_healthy.engine,
                can_confine=loaded.last_healthy.attributes.get("process.confinement") == "yes",
                can_build=loaded.last_healthy.attributes.get("process.builds") == "yes",
            )
            for name, loaded in self._loaded.items()
        }

    def get_storage_directories(self) -> tuple[str, ...]:
        """Return the host directories in which the drivers store files."""
        return tuple(*loaded.last_healthy.directories for loaded in self._loaded.values())

    def get_drivers_pending_recovery(self) -> list[_LoadedDriver]:
        """Return the healthy drivers that haven't listed their tasks yet."""
        return [each for _, each in sorted(self._loaded.items()) if each.fingerprint.healthy and not each.recovered]

    async def recover(
        self, found: dict[TaskId, tuple[api.Driver, api.Recovered]] | None = None
    ) -> dict[TaskId, tuple[api.Driver, api.Recovered]]:
        """Return the tasks of the healthy drivers. Each driver is queried once after it becomes healthy.

        If ``found`` is given, each task is added to it as soon as a driver reports it.
        """
        found = {} if found is None else found
        for loaded in self.get_drivers_pending_recovery():
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S), aclosing(loaded.driver.recover()) as items:
                    async for item in items:
                        found[item.task_id] = (loaded.driver, item)
                loaded.recovered = True
            except Exception as error:  # noqa: BLE001 - a bug in one driver must not affect the others
                reason = describe_exception(error)
                self._log.warning("task driver failed to list its tasks", driver=loaded.driver.name, reason=reason)
        return found

    async def _load(self, name: str) -> None:
        self._log.debug("loading task driver", driver=name)
        owner = TaskOwner(f"driver {name}")
        to_unload: api.Driver | None = None
        try:
            driver = self._create_driver(name)
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await driver.load(replace(self._context, tasks=owner))
            to_unload = driver
            fingerprints = driver.fingerprint()
            async with asyncio.timeout(FINGERPRINT_TIMEOUT_S):
                first = await anext(fingerprints)
        except Exception as error:  # noqa: BLE001 - a driver that fails to load must not stop the agent
            if to_unload is not None:
                await self._unload_driver(to_unload)
            await owner.close()
            # A timeout is only a warning, because an engine that starts at the same time as the node may need longer.
            # The load is retried at the next refresh.
            timed_out = isinstance(error, TimeoutError)
            reason = "it is not responding yet" if timed_out else describe_exception(error)
            if self._failed.get(name) != reason:
                log_failure = self._log.warning if timed_out else self._log.error
                log_failure("driver failed to load", driver=name, reason=reason)
            self._failed[name] = reason
            return
        self._failed.pop(name, None)
        loaded = self._loaded[name] = _LoadedDriver(driver, first, first, owner)
        self._log_driver_availability(loaded)
        owner.spawn("fingerprint", self._watch_driver_health(loaded, fingerprints))
        loaded.watch = self._context.tasks.spawn(f"watch driver {name}", self._watch_for_driver_failure(loaded))

    async def _unload_and_stop_watching(self, loaded: _LoadedDriver) -> None:
        name = loaded.driver.name
        self._log.debug("unloading task driver", driver=name)
        await self._unload_driver(loaded.driver)
        if loaded.watch is not None:
            loaded.watch.cancel()
        await loaded.owner.close()
        self._log.info("task driver unloaded", driver=name)

    async def _unload_driver(self, driver: api.Driver) -> None:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await driver.unload()
        except Exception as error:  # noqa: BLE001 - a driver that fails to unload must not affect other drivers
            self._log.warning("task driver failed to unload", driver=driver.name, reason=describe_exception(error))

    async def _watch_for_driver_failure(self, loaded: _LoadedDriver) -> None:
        """Mark the driver as broken when its background work fails."""
        error = await loaded.owner.failed()
        self._log.crash("driver crashed", error, driver=loaded.driver.name)
        loaded.broken = True
        loaded.fingerprint = api.Fingerprint(healthy=False, reason=f"its background work failed: {error}")
        self.changed.set()

    async def _watch_driver_health(self, loaded: _LoadedDriver, fingerprints: AsyncGenerator[api.Fingerprint]) -> None:
        async with aclosing(fingerprints):
            async for fingerprint in fingerprints:
                if fingerprint == loaded.fingerprint:
                    continue
                loaded.recovered = loaded.recovered and fingerprint.healthy
                loaded.fingerprint = fingerprint
                loaded.last_healthy = fingerprint if fingerprint.healthy else loaded.last_healthy
                self._log_driver_availability(loaded)
                self.changed.set()

    def _log_driver_availability(self, loaded: _LoadedDriver) -> None:
        fingerprint = loaded.fingerprint
        self._log.info(
            "task driver available" if fingerprint.healthy else "task driver unavailable",
            driver=loaded.driver.name,
            version=fingerprint.version,
            reason=fingerprint.reason,
            unenforced=",".join(fingerprint.unenforced),
            attributes=",".join(f"{name}={value}" for name, value in sorted(fingerprint.attributes.items())),
        )
