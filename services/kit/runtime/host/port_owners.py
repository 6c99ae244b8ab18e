"""Finds the process that is listening on a port. Used after binding to the port has failed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from swarmbus.kit.runtime.files import read_text_or_empty
from swarmbus.kit.runtime.host.processes import find_pids_with_open_files

_TABLES = {"tcp": ("0A", "tcp", "tcp6"), "udp": ("07", "udp", "udp6")}
"""For each protocol, the state code of a listening socket in the kernel's tables, and the names of those tables."""
_NAME_CHARACTERS_MAX = 64


def describe_port_owner(port: int, protocol: str = "tcp") -> str:
    """Return the name and PID of the process that listens on a port, or an empty string if this user can't see one."""
    inodes = {socket for taken, socket in list_listening_sockets(protocol) if taken == port}
    if not inodes:
        return ""
    for pid in find_pids_with_open_files(inodes):
        return f"{_get_process_name(Path('/proc', str(pid)))}, process {pid}"
    return ""


def _get_process_name(process: Path) -> str:
    """Return a process's name. For ``python -m``, which the nodes of other clusters use, return the module name."""
    name, arguments = (
        read_text_or_empty(process / "comm").strip(),
        read_text_or_empty(process / "cmdline").replace("\0", " ").split(),
    )
    name = (
        arguments[arguments.index("-m") + 1]
        if name.startswith(("python", "swarmbus.")) and "-m" in arguments[:-1]
        else name
    )
    # Sanitize the name, because the process chose it and it appears in logs and terminals.
    return "".join(each if each.isprintable() else "?" for each in name[:_NAME_CHARACTERS_MAX])


def list_listening_sockets(protocol: str, process: int | str = "thread-self") -> Iterator[tuple[int, str]]:
    """Yield each listening port of a process's network namespace, with its socket as it appears in ``/proc/PID/fd``."""
    waiting, *tables = _TABLES[protocol]
    for table in tables:
        for line in read_text_or_empty(Path(f"/proc/{process}/net", table)).splitlines()[1:]:
            fields = line.split()
            if fields[3] == waiting:
                yield int(fields[1].rpartition(":")[2], 16), f"socket:[{fields[9]}]"
