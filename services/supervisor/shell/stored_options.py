"""Reads and writes ``options.json``, which has the options that a node remembers (``core/options.py``)."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.host.ownership import find_ownership_problem
from swarmbus.kit.runtime.log import Log
from swarmbus.supervisor.config import StoredOptions

OPTIONS_FILE = "options.json"


def load_options(state_dir: Path) -> StoredOptions:
    """Return the stored options, or none if there is no file. Raises InvalidArgument if it is corrupt or unsafe.

    The options name files that the node writes before it checks its state directory, such as its log.
    """
    path = state_dir / OPTIONS_FILE
    try:
        if path.exists() and (why := find_ownership_problem(path, below=state_dir)):
            raise InvalidArgument.at(str(path), f"is not safe from changes by other users: {why}")
        return msgspec.convert(json.loads(path.read_bytes()), StoredOptions)
    except FileNotFoundError, NotADirectoryError, PermissionError:  # The node reports an unusable state directory.
        return StoredOptions()
    except (OSError, ValueError) as error:
        hint = "delete it, and start the node with all of its options"
        raise InvalidArgument.at(str(path), f"cannot be read: {error}", hint=hint) from None


def save_options(state_dir: Path, options: StoredOptions) -> None:
    """Store the options if they have changed. A full disk doesn't prevent the node from starting."""
    path, data = state_dir / OPTIONS_FILE, f"{json.dumps(msgspec.to_builtins(options), indent=2)}\n".encode()
    try:
        if not path.exists() or path.read_bytes() != data:
            write_atomic(path, data)
    except OSError as error:
        Log("supervisor").error(
            "failed to store the node's options; pass them again at the next start", cause=str(error)
        )
