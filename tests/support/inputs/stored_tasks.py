"""Writes an agent's records of a native process into a state directory."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

from swarmbus.agent.shell.database import TaskDatabase
from swarmbus.kit.model.ids import ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.specs import Annotations, ContainerSpec, TaskSpec


def store_task(state_dir: Path, name: str, container: ContainerSpec, **prepared: object) -> Path:
    """Return the task's working directory. ``prepared`` has the fields of its ``prepared.json``."""
    service_id, work_dir = ServiceId(name), state_dir / "worker/process" / name / "work"
    work_dir.mkdir(parents=True, exist_ok=True)
    work_dir.with_name("prepared.json").write_text(json.dumps(prepared))
    spec = SpecVersion(
        id=build_spec_version_id(service_id, 1),
        service_id=service_id,
        version=1,
        annotations=Annotations(name=name),
        task=TaskSpec(container=container),
    )
    with closing(TaskDatabase(state_dir / "worker")) as database:
        database.add([(Task(id=TaskId(name), service_id=service_id, spec_version=1), spec)])
    return work_dir
