"""The registry of task drivers: lists the available drivers and creates them by name.

Built-in drivers are listed in ``BUILT_IN``. Others come from the entry point group ``swarmbus.drivers``, where the name
is the driver's name and the object is a class that takes no arguments. A driver's module is imported only when the
driver is created.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from importlib import import_module, invalidate_caches
from pathlib import Path
from typing import TYPE_CHECKING

from swarmbus.agent.drivers.api import API_VERSION, Driver
from swarmbus.kit.errors import InvalidArgument

if TYPE_CHECKING:
    from importlib.metadata import EntryPoints

BUILT_IN = {
    "process": "swarmbus.agent.drivers.process.driver:ProcessDriver",
    "docker": "swarmbus.agent.drivers.docker.driver:DockerDriver",
    "oci": "swarmbus.agent.drivers.oci.driver:OciDriver",
    "fake": "swarmbus.agent.drivers.fake:FakeDriver",
}
ENTRY_POINTS = "swarmbus.drivers"


def list_available_drivers() -> tuple[str, ...]:
    """Return the names of all available drivers, built-in drivers first."""
    return _list_drivers_cached(tuple(_entry_point_files()))


@lru_cache(maxsize=1)
def _list_drivers_cached(_entry_point_files: tuple[tuple[str, int, int], ...]) -> tuple[str, ...]:
    """Read the packages' entry points. The result is cached until an entry point file changes."""
    invalidate_caches()
    declared = (
        {point.name for point in _load_driver_entry_points()}
        if any(map(_declares_driver, _entry_point_files))
        else set()
    )
    return (*BUILT_IN, *sorted(declared - BUILT_IN.keys()))


def _declares_driver(entry_point_file: tuple[str, int, int]) -> bool:
    """Return whether an entry point file declares a driver.

    This check avoids scanning all packages' entry points, which takes 10 ms and 1 MB of memory.
    """
    with suppress(OSError):  # The file is missing if its package was just uninstalled.
        return f"[{ENTRY_POINTS}]".encode() in Path(entry_point_file[0]).read_bytes()
    return False


def _load_driver_entry_points() -> EntryPoints:
    from importlib.metadata import entry_points  # noqa: PLC0415 - few hosts have third-party drivers

    return entry_points(group=ENTRY_POINTS)


def _entry_point_files() -> Iterator[tuple[str, int, int]]:
    """Yield the path, modification time, and size of each package's entry point file."""
    for directory in filter(os.path.isdir, sys.path):
        for name in os.listdir(directory):
            if name.endswith((".dist-info", ".egg-info")):
                path = os.path.join(directory, name, "entry_points.txt")
                with suppress(OSError):  # Skip packages that have no entry points file.
                    found = os.stat(path)
                    yield path, found.st_mtime_ns, found.st_size


def select_drivers_to_load(chosen: Collection[str], blocked: str) -> tuple[str, ...]:
    """Return the names of the drivers to load: those in ``chosen``, or all available drivers if it is empty.

    Drivers that are named in ``blocked``, a text with one name per line, are excluded.
    """
    lines = (line.partition("#")[0].strip() for line in blocked.splitlines())
    excluded = frozenset(lines)
    return tuple(name for name in chosen or list_available_drivers() if name not in excluded)


def create_driver(name: str) -> Driver:
    """Create a driver without loading it. Raises InvalidArgument for an unknown name or an incompatible API version."""
    factory = _load_driver_class(name)
    driver: Driver = factory()
    if driver.api != API_VERSION:
        reason = (
            f"driver {name} implements version {driver.api} of the driver API, but this agent requires version "
            f"{API_VERSION}"
        )
        raise InvalidArgument.at("drivers", reason, value=name)
    return driver


def _load_driver_class(name: str) -> type[Driver]:
    if name in BUILT_IN:
        module, _, attribute = BUILT_IN[name].partition(":")
        found: type[Driver] = getattr(import_module(module), attribute)
        return found
    for point in _load_driver_entry_points().select(name=name):
        loaded: type[Driver] = point.load()
        return loaded
    hint = f"available drivers: {', '.join(list_available_drivers())}"
    raise InvalidArgument.at("drivers", "unknown driver", value=name, hint=hint)
