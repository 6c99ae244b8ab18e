"""The stack file parser's only access to the host that it runs on.

A node parses the stack files of signed-in users with its own privileges, so this interface is a security boundary.

Invariants, which ``tests/tidy/test_stack_parser_imports.py`` checks:

- The parser imports nothing that performs I/O, and can't create a ``Path``. It gets every path from ``resolve_path``,
  so it can't even check whether a file exists unless the reader allows that.
- ``FileReader`` itself rejects everything, so a new method is denied until ``LocalFileReader`` implements it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from swarmbus.kit.errors import InvalidArgument, PermissionDenied

if TYPE_CHECKING:
    from pathlib import Path

_DENIED: Final = "cannot use a local path: a node does not access its own files for a user of its HTTP API"


class FileReader:
    """A reader that rejects every path, without accessing the host."""

    def resolve_path(self, stack_file: str, name: str) -> Path:
        """Return the path for a name that is relative to a stack file, or to a home directory (``~``).

        Raises PermissionDenied.
        """
        raise PermissionDenied(_DENIED)

    def is_file(self, path: Path) -> bool:
        """Return whether a path is an accessible regular file. Raises PermissionDenied."""
        raise PermissionDenied(_DENIED)

    def read_bytes(self, path: Path) -> bytes:
        """Return a file's content. Raises OSError or PermissionDenied."""
        raise PermissionDenied(_DENIED)

    def read_text(self, path: Path, where: str) -> str:
        """Return a file's text. Raises InvalidArgument for ``where``, the flag or key that refers to the file."""
        raise InvalidArgument.at(where, _DENIED, str(path))

    def find_start_command(self, directory: Path, process_type: str) -> tuple[str, ...]:
        """Return the command of an application's process, or (). Raises InvalidArgument or PermissionDenied."""
        raise PermissionDenied(_DENIED)


NO_FILES: Final = FileReader()
