"""Tests that settings and validation errors are passed back intact from the settings subprocess."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.states import Availability
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.settings_reader import load_node_settings
from swarmbus.supervisor.settings_subprocess import SettingsSubprocess


def test_settings_round_trip_from_subprocess(tmp_path: Path) -> None:
    flags = {"state_dir": str(tmp_path), "join_token": "SWMTKN-1-ab", "join_addr": "m:1", "availability": "drain"}
    found = SettingsSubprocess(lambda: load_node_settings(flags, None)).wait_for_settings()
    assert found.join_token.get_secret_value() == "SWMTKN-1-ab"
    assert (found.state_dir, found.join_addr, found.availability) == (tmp_path, ("m:1",), Availability.DRAIN)
    defaults = SettingsSubprocess(lambda: load_node_settings({}, None)).wait_for_settings()
    assert defaults.join_token.get_secret_value() == ""
    assert {name: value for name, value in vars_of(defaults).items() if name not in {"join_token", "unlock_key"}} == {
        name: value for name, value in vars_of(NodeSettings()).items() if name not in {"join_token", "unlock_key"}
    }


def test_validation_errors_round_trip_from_subprocess() -> None:
    with pytest.raises(InvalidArgument) as raised:
        SettingsSubprocess(
            lambda: load_node_settings({"mesh_port": "x", "log_level": "loud"}, None)
        ).wait_for_settings()
    assert [problem.path for problem in raised.value.problems] == ["mesh_port", "log_level"]


def vars_of(settings: NodeSettings) -> dict[str, object]:
    return {name: getattr(settings, name) for name in settings.__struct_fields__}
