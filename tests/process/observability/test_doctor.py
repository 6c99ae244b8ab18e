"""Tests ``supervisor doctor`` against real nodes."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from tests.support.nodes.swarm import Swarm, run_supervisor


def run_doctor(*args: str) -> tuple[int, list[dict[str, str]]]:
    done = run_supervisor("doctor", "--json", *args)
    assert done.stderr == ""
    findings: list[dict[str, str]] = json.loads(done.stdout)
    return done.returncode, findings


def findings_about(findings: Sequence[dict[str, str]], about: str) -> str:
    return "\n".join(f"{each['level']} {each['what']}" for each in findings if each["about"] == about)


def test_doctor_passes_on_healthy_worker_and_detects_port_conflict_and_unreachable_manager(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("n1")
        worker = swarm.join("n2", role="worker")
        code, findings = run_doctor("--state-dir", str(worker.state_dir))
        assert code == 0, findings
        assert "2 processes are running" in findings_about(findings, "processes")
        assert f"fine {manager.remote_api} is reachable" in findings_about(findings, "managers")
        assert f"the clock of {manager.remote_api}" in findings_about(findings, "clock")
        assert "swarm-worker" in findings_about(findings, "certificate")
        code, findings = run_doctor("--state-dir", str(manager.state_dir))
        assert code == 0, findings
        assert f"this manager is reachable at {manager.remote_api}" in findings_about(findings, "ports")
        code, findings = run_doctor("--state-dir", str(tmp_path / "n3"), "--listen-remote-api", manager.remote_api)
        assert code == 1
        assert "the address is already in use" in findings_about(findings, "ports")
        manager.stop()
        code, findings = run_doctor("--state-dir", str(worker.state_dir))
        assert code == 1
        assert "problem 127.0.0.1 is not reachable on port" in findings_about(findings, "managers")
