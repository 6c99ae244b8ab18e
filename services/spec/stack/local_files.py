"""The file reader for callers that are allowed to read this host's files."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.runtime.text_files import read_file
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
        return Path(stack_file).parent / os.path.expanduser(name)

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


LOCAL_FILES: Final = LocalFileReader()
