"""The file reader for callers that are allowed to read this host's files."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.procfile import find_procfile_command
from swarmbus.kit.runtime.text_files import read_file
from swarmbus.spec.stack.file_reader import FileReader
from swarmbus.spec.text_files import read_user_file


class LocalFileReader(FileReader):
    """Reads files with the privileges of this process."""

    def resolve_path(self, stack_file: str, name: str) -> Path:
        return Path(stack_file).parent / os.path.expanduser(name)

    def is_file(self, path: Path) -> bool:
        return os.path.isfile(path)

    def read_bytes(self, path: Path) -> bytes:
        return read_file(path)

    def read_text(self, path: Path, where: str) -> str:
        return read_user_file(path, where)

    def find_start_command(self, directory: Path, process_type: str) -> tuple[str, ...]:
        return find_procfile_command(directory, process_type)


LOCAL_FILES: Final = LocalFileReader()
