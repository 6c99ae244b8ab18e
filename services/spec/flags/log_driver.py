"""Applies ``--log-driver`` and ``--log-opt`` to a service or to the cluster's default."""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import DriverConfig
from swarmbus.spec.error_collector import ErrorCollector


def changed_log_driver(reading: ErrorCollector, old: DriverConfig, flags: argparse.Namespace) -> DriverConfig:
    """Return the log driver with the flags applied. Switching drivers discards the previous options."""
    added = dict(reading.parse_each(parsing.pair, flags.log_opt or [], "--log-opt"))
    if flags.log_driver is not None and flags.log_driver != old.name:
        return DriverConfig(name=flags.log_driver, options=added)
    return replace(old, options={**old.options, **added})
