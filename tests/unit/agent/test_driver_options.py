"""Checks that the dispatcher's knowledge of drivers matches the drivers."""

from __future__ import annotations

import dataclasses

import pytest

from swarmbus.agent.drivers import api, create_driver
from swarmbus.kit.model.workloads.driver_fields import OPTIONS


@pytest.mark.parametrize("name", OPTIONS)
def test_dispatcher_knows_every_driver_option(name: str) -> None:
    assert {option.name for option in create_driver(name).options()} == OPTIONS[name]


def test_driver_api_types_are_dataclasses() -> None:
    """Drivers that were written for the first release use ``dataclasses`` to copy and list these types."""
    names = (
        "Capabilities Command DriverContext Exit Fingerprint Line NodeFacts Observed Option Recovered Stats TaskBundle"
    )
    assert [name for name in names.split() if not dataclasses.is_dataclass(getattr(api, name))] == []
    assert dataclasses.replace(api.Stats(cpu_s=1.0), pids=2) == api.Stats(cpu_s=1.0, pids=2)
    assert dataclasses.asdict(api.Stats(pids=2))["pids"] == 2
