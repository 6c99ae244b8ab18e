"""Tests which containers that aren't the node's tasks keep a task from using its pinned volume."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from swarmbus.agent.core.volume_locks import ContainerMount, ForeignContainer, find_foreign_container
from swarmbus.kit.model.objects import TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_status_reason
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.status.volume_waits import VolumeWait

DATA = "/docker/volumes/data/_data"
OTHER = ForeignContainer(id="c" * 64, name="db", state="running", mounts=(ContainerMount(path=DATA),))


def find(*, counts_readers: bool = False, **changes: Any) -> VolumeWait | None:
    return find_foreign_container("data", DATA, [replace(OTHER, **changes)], "h1", counts_readers=counts_readers)


@pytest.mark.parametrize(
    ("path", "blocks"),
    [
        (DATA, True),
        (f"{DATA}/base/", True),
        ("/docker/volumes/data", True),
        ("/docker/volumes/data2/_data", False),
        ("/docker/volumes", False),
        ("/", False),
        ("", False),
    ],
)
def test_foreign_mount_blocks_when_inside_volume(path: str, *, blocks: bool) -> None:
    assert bool(find(mounts=(ContainerMount(path=path),))) is blocks


def test_read_only_mount_blocks_only_replacing_volume() -> None:
    mounts = (ContainerMount(path=DATA, is_writable=False),)
    assert not find(mounts=mounts)
    assert find(mounts=mounts, counts_readers=True)


@pytest.mark.parametrize(
    ("changes", "blocks"),
    [
        ({"state": "paused"}, True),
        ({"state": "restarting"}, True),
        ({"state": "created"}, False),
        ({"state": "exited", "exited_s_ago": 1.0}, False),
        ({"state": "created", "service": "db"}, True),
        ({"state": "exited", "service": "db", "exited_s_ago": 1.0}, True),
        ({"state": "exited", "service": "db", "exited_s_ago": 11.0}, False),
        ({"state": "exited", "service": "db"}, False),
        ({"state": "created", "service": "db", "swarmbus_node": "n"}, False),
    ],
)
def test_foreign_container_blocks_when_it_runs_or_swarm_restarts_it(changes: dict[str, Any], *, blocks: bool) -> None:
    assert bool(find(**changes)) is blocks


@pytest.mark.parametrize(
    ("changes", "command"),
    [
        ({}, "`docker stop cccccccccccc` on h1"),
        ({"service": "shop_db"}, "`docker service scale shop_db=0`"),
        ({"service": "shop_db", "is_global": True}, "`docker service rm shop_db`"),
        ({"service": "shop_db", "state": "created"}, "`docker rm cccccccccccc`"),
        ({"service": "shop_db", "swarmbus_node": "n"}, "stop service shop_db in that node's cluster"),
    ],
)
def test_task_status_carries_container_and_remedy(changes: dict[str, Any], command: str) -> None:
    wait = find(**changes)
    assert wait is not None
    assert "container db (cccccccccccc)" in wait.cause
    assert command in wait.remedy
    reason = get_status_reason(TaskStatus(state=TaskState.STARTING, error=format_reason(wait.reason)))
    assert reason.code is ReasonCode.VOLUME_IN_USE
    assert VolumeWait(volume=reason.subject, cause=reason.detail, remedy=reason.remedy) == wait
