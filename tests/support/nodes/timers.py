"""Shortens timers of the product in the nodes of a test: ``Swarm(tmp_path, timers=SHORT_CRASH_WATCH)``.

Use a flag or setting if the timer has one. A timer here is a module's constant, which a ``sitecustomize`` module
replaces as soon as that module is loaded. Nodes keep the real values unless their test passes timers. At least one test
must cover each real value.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

from tests.support.waiting import scaled

Timers = Mapping[str, float]
"""Values by the constant's name, in the form ``module:NAME``."""

REAL_TIMERS: Timers = MappingProxyType({})
SHORT_CRASH_WATCH = {
    "swarmbus.releases.core.rollout.limits:WATCH_S": scaled(2.0),
    "swarmbus.releases.core.rollout.limits:DEADLINE_S": scaled(10.0),
}
"""A deployment that must fail because of a crash needs ``--stable``. The tutorial's test keeps the real value."""
SHORT_ALERT_CHECK = {"swarmbus.features.alerts.shell.app:CHECK_INTERVAL_S": 1.0}
"""``test_why.py`` keeps the real value."""
UNCOMPRESSED_INSTALLATION = {"swarmbus.operations.provision.install_archive:COMPRESSION": 0}
"""For swarmctl. Compression takes half of an installation's CPU time. The first guide's test keeps the real value."""

_SITECUSTOMIZE = """
import sys
from importlib.machinery import PathFinder, SourceFileLoader

TIMERS = {timers!r}


class Loader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        vars(module).update(TIMERS[self.name])


class Finder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name in TIMERS and (spec := PathFinder.find_spec(name, path)):
            spec.loader = Loader(name, spec.origin)
            return spec


sys.meta_path.insert(0, Finder)
"""


def write_timers(directory: Path, timers: Timers) -> Path:
    """Create and return a directory that applies the timers to each process that has it in ``PYTHONPATH``."""
    by_module: dict[str, dict[str, float]] = {}
    for name, value in timers.items():
        pkgutil.resolve_name(name)  # fails if the constant was renamed
        module, _, constant = name.partition(":")
        by_module.setdefault(module, {})[constant] = value
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(timers=by_module))
    return directory
