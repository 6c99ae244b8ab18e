"""Records the images of the applications that 0.4.0 or earlier unpacked. Only their tasks show which those are."""

from __future__ import annotations

import hashlib
import platform
from pathlib import Path

import msgspec

from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.syntax.image_names import find_image_stack, split_image
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.migrations.stored_tasks import iter_prepared, read_container


def upgrade(state_dir: Path) -> None:
    cache = state_dir / "worker" / "programs"
    for task_id, task in iter_prepared(state_dir):
        is_unpacked = task.program and (cache / "trees" / task.program).exists()
        if not task.has_tasks_group and is_unpacked and (image := read_container(state_dir, task_id).image):
            key = f"{normalize_architecture(platform.machine())} {find_image_stack(image)} {split_image(image)[2]}"
            record = cache / "images" / f"{hashlib.sha256(key.encode()).hexdigest()}.json"
            if not record.exists():
                record.parent.mkdir(mode=0o700, exist_ok=True)
                write_atomic(record, msgspec.json.encode((task.program, task.python, task.app_env, task.app_path)))
