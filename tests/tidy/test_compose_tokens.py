"""Each container in ``compose.yaml`` has only its own role's join token, because a worker's tasks can read its files."""

from __future__ import annotations

from pathlib import Path

import yaml


def test_worker_containers_in_compose_file_cannot_read_manager_join_token() -> None:
    services = yaml.safe_load((Path(__file__).parents[2] / "compose.yaml").read_text())["services"]
    workers = [each for each in services.values() if str(each.get("command", "")).startswith("worker")]
    assert workers
    assert not any("manager" in volume for each in workers for volume in each["volumes"])
