"""A node that only runs inside another program's systemd unit, such as a CI runner's, leaves that unit alone."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.supervisor.shell import unit_record

UNIT = "runner.service"


@pytest.fixture(autouse=True)
def _run_in_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "cgroup").write_text(f"0::/system.slice/{UNIT}\n")
    monkeypatch.setattr(unit_record, "CGROUP_FILE", tmp_path / "cgroup")
    monkeypatch.setattr(unit_record, "UNITS_DIR", tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    monkeypatch.delenv("SYSTEMD_EXEC_PID", raising=False)
    unit_record.get_record_path(UNIT).parent.mkdir()
    unit_record.get_record_path(UNIT).write_text('RequiresMountsFor="/other"\n')


@pytest.mark.parametrize("main_pid", ["", "1"])
def test_inherited_variables_do_not_make_unit_its_own(monkeypatch: pytest.MonkeyPatch, main_pid: str) -> None:
    monkeypatch.setattr(unit_record, "PARENT_NAME", "bash")
    if main_pid:
        monkeypatch.setenv("SYSTEMD_EXEC_PID", main_pid)
    assert not unit_record.can_record_own_unit()
    assert not unit_record.is_started_by_unit()
    assert unit_record.find_node_record(Path("/new")) == ""
    assert unit_record.find_node_record(Path("/other")) == str(unit_record.get_record_path(UNIT))


@pytest.mark.parametrize("has_main_pid", [True, False])
def test_main_process_owns_its_unit(monkeypatch: pytest.MonkeyPatch, *, has_main_pid: bool) -> None:
    monkeypatch.setattr(unit_record, "PARENT_NAME", "systemd")
    if has_main_pid:
        monkeypatch.setenv("SYSTEMD_EXEC_PID", str(unit_record.SUPERVISOR_PID))
    assert unit_record.is_started_by_unit()
    assert unit_record.can_record_own_unit()
    assert unit_record.find_node_record(Path("/new")) == str(unit_record.get_record_path(UNIT))
