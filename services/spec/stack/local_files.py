"""The file reader for callers that are allowed to read this host's files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import ClassVar, Final

from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.runtime.text_files import is_allowed_path, read_file
from swarmbus.spec.stack.file_reader import FileReader
from swarmbus.spec.text_files import read_user_file


class StartCommandsPart(FeaturePart, frozen=True, kw_only=True):
    """The part of the feature that deploys source directories. Only a stack file that has one loads it."""

    MODULE: ClassVar[str] = "start_commands"

    find_command: Callable[[Path, str], tuple[str, ...]]
    """Implements ``FileReader.find_start_command``."""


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
        if parts := load_parts(StartCommandsPart):
            return parts[0].find_command(directory, process_type)
        raise InvalidArgument.at(
            f"services.{process_type}.build",
            "is a source directory, but this installation lacks the applications feature",
            str(directory),
            "replace build with an image, or with a command that is installed on the nodes",
        )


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
