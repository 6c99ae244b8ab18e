"""Stores the own files of exited tasks in ``worker/retained-files/ID``, until their service's next task gets them.

Only the agent's user can enter the directory. Files are on disk before their record, and no timer deletes them.
"""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from swarmbus.agent.drivers import api
from swarmbus.agent.drivers.file_trees import walk_tree
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.runtime.files import make_directory, sync_file_system, write_atomic
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.threads import run_to_end


class _Files(msgspec.Struct):
    id: str
    service_name: str = ""
    slot: int = 0
    retained_at: float = 0.0


class _Owner(msgspec.Struct):
    service_id: str = ""


class RetainedRecord(msgspec.Struct):
    files: _Files
    owner: _Owner = msgspec.field(default_factory=_Owner)
    image: str = ""


class RetainedFileStore:
    def __init__(self, worker_dir: Path) -> None:
        self._directory = worker_dir / "retained-files"
        self.records: dict[str, RetainedRecord] = {}

    def load(self) -> None:
        """Blocks."""
        for each in self._directory.glob("*"):
            try:
                self.records[each.name] = msgspec.json.decode((each / "record.json").read_bytes(), type=RetainedRecord)
                self.remove_if_empty(each.name)
            except FileNotFoundError:  # The task of an interrupted copy still has its files.
                remove_tree(str(each))
            except (OSError, msgspec.MsgspecError) as error:
                Log("files").warning("failed to read record of retained files", path=str(each), reason=str(error))

    def drop_deleted(self) -> None:
        self.records = {key: each for key, each in self.records.items() if self.locate(key).exists()}

    def locate(self, key: str) -> Path:
        return self._directory / key / "files"

    async def collect(
        self,
        task: Task,
        spec: SpecVersion,
        controller: api.SupportsAppDirectory,
        is_data: Callable[[str], bool],
        now: float,
    ) -> None:
        """Keep an exited task's own files, if it has any. Raises OSError or SwarmError."""
        with suppress(api.TaskGone, FileNotFoundError):
            if task.id in self.records:
                return
            await run_to_end(remove_tree, str(self._directory / task.id))
            make_directory(self._directory)
            make_directory(self.locate(task.id))
            await controller.export_own_files(is_data, self.locate(task.id))
        if await asyncio.to_thread(self.remove_if_empty, task.id):
            return
        files = _Files(task.id, spec.annotations.name, task.slot, now)
        record = RetainedRecord(files, _Owner(task.service_id), spec.task.container.image)
        await run_to_end(sync_file_system, self._directory)
        await run_to_end(write_atomic, self._directory / task.id / "record.json", msgspec.json.encode(record))
        self.records[task.id] = record

    def remove_if_empty(self, key: str) -> bool:
        """Blocks."""
        if is_empty := all(stat.S_ISDIR(status.st_mode) for _, _, _, status in walk_tree(self.locate(key))):
            self.remove(key)
        return is_empty

    def remove(self, key: str) -> None:
        """Blocks."""
        (self._directory / key / "record.json").unlink(missing_ok=True)
        self.records = {other: record for other, record in self.records.items() if other != key}
        remove_tree(str(self._directory / key))
