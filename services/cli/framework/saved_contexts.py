"""Stores the user's named contexts for remote clusters, and determines which cluster a command targets.

Every command uses this module, so it imports as little as possible.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from swarmbus.cli.framework.parser import UsageError
from swarmbus.client.socket import SOCKET_VARIABLE
from swarmbus.kit.runtime.paths import user_config_dir
from swarmbus.operations.ssh.addresses import SSH

LOCAL_CONTEXT = "here"
"""The name of the context for this host's nodes."""


class RemoteCluster(NamedTuple):
    """A cluster that is reached over ssh or with a credential."""

    name: str
    address: str

    @property
    def uses_credential_file(self) -> bool:
        """Whether the address is the path of a credential file."""
        return self.address.startswith("/")


class SavedContexts:
    """The current user's saved contexts."""

    def __init__(self) -> None:
        self._directory = user_config_dir()
        self._file = f"{self._directory}/contexts.json"
        self.addresses: dict[str, str] = {}
        self.current = ""
        """The default context. If empty, commands use a node on this host."""
        self.rehearsals: set[str] = set()
        """The contexts that can't become the current one, because a deployment would then miss production."""
        if os.path.exists(self._file):
            self.addresses, self.current, self.rehearsals = _load_contexts(self._file)

    def get_credential_path(self, name: str) -> str:
        return f"{self._directory}/{name}.credential"

    def save(self) -> None:
        from json import dumps  # noqa: PLC0415 - loaded only to save contexts
        from pathlib import Path  # noqa: PLC0415

        from swarmbus.kit.runtime.files import write_atomic  # noqa: PLC0415

        Path(self._file).parent.mkdir(parents=True, exist_ok=True)
        stored: dict[str, object] = {"addresses": self.addresses, "current": self.current}
        if rehearsals := sorted(self.rehearsals & self.addresses.keys()):
            stored["rehearsals"] = rehearsals
        write_atomic(Path(self._file), dumps(stored, indent=2).encode())


def _load_contexts(path: str) -> tuple[dict[str, str], str, set[str]]:
    """Return the addresses by name, the current context, and the rehearsals from a contexts file.

    Raises UsageError if the file is corrupt, so that a command never goes to the wrong cluster.
    """
    from json import load  # noqa: PLC0415 - only needed if there are contexts

    try:
        with open(path, "rb") as file:  # The parser detects the encoding.
            stored = load(file)
        addresses, current = stored["addresses"], stored["current"]
        if current in {"", *addresses} and all(isinstance(each, str) for each in addresses.values()):
            return addresses, current, set(stored.get("rehearsals", ()))
        reason = "it does not contain valid names and addresses"
    except OSError as error:
        reason = error.strerror or str(error)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        reason = f"{type(error).__name__}: {error}"
    hint = "fix the file, or delete it and run `swarmctl context add` again, or specify a node's socket with --socket"
    raise UsageError(f"cannot read the contexts in {path}: {reason}", hint)


def find_selected_cluster(socket: str | None) -> RemoteCluster | None:
    """Return the remote cluster selected by the argument, the environment, or the current context.

    Returns None if the command uses a local socket.
    """
    named = socket or os.environ.get(SOCKET_VARIABLE, "")
    if named.startswith("/"):
        return None
    contexts = SavedContexts()
    name = named or contexts.current
    address = contexts.addresses.get(name, name)
    return RemoteCluster(name, address) if address.startswith((SSH, "/")) else None
