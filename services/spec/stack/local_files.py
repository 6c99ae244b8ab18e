"""The file reader for callers that are allowed to read this host's files."""

from __future__ import annotations

import os
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.features import load_parts
from swarmbus.kit.runtime.text_files import is_allowed_path, read_file
from swarmbus.spec.stack.file_reader import FileReader
from swarmbus.spec.stack.stack_part import StackPart
from swarmbus.spec.text_files import read_user_file


def load_builder() -> Any:
    """Return the module that handles ``build``. Raises InvalidArgument."""
    for part in load_parts(StackPart):
        if part.builder:
            return import_module(part.builder)
    raise InvalidArgument.at("build", "needs the applications feature, which this installation lacks")


class LocalFileReader(FileReader):
    """Reads files with the privileges of this process."""

    def resolve_path(self, stack_file: str, name: str) -> Path:
        if not is_allowed_path(path := Path(stack_file).parent / os.path.expanduser(name)):
            raise PermissionDenied("must not be outside the repository")
        return path

    def is_file(self, path: Path) -> bool:
        return os.path.isfile(path)

    def read_bytes(self, path: Path) -> bytes:
        return read_file(path)

    def read_text(self, path: Path, where: str) -> str:
        return read_user_file(path, where)

    def find_start_command(self, directory: Path, process_type: str) -> tuple[str, ...]:
        return tuple(load_builder().find_procfile_command(directory, process_type))


class RecordingFileReader(LocalFileReader):
    """Records the files that one stack reads."""

    def __init__(self) -> None:
        self._paths: set[Path] = set()

    def read_bytes(self, path: Path) -> bytes:
        self._paths.add(path)
        return super().read_bytes(path)

    def read_text(self, path: Path, where: str) -> str:
        self._paths.add(path)
        return super().read_text(path, where)

    def list_outside_paths(self, directory: Path, others: Iterable[Path]) -> tuple[str, ...]:
        """Return the recorded and other paths that resolve to a location outside a directory, relative to it."""
        root, paths = os.path.realpath(directory), map(os.path.realpath, (*self._paths, *others))
        outside = {os.path.relpath(each, root) for each in paths if not Path(each).is_relative_to(root)}
        return tuple(sorted(os.fsencode(each).decode(errors="replace") for each in outside))


LOCAL_FILES: Final = LocalFileReader()
