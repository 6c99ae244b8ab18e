"""Reports what is still running on a host after its node stopped, for ``supervisor down`` and ``supervisor status``."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from swarmbus.kit.model.text import format_count
from swarmbus.kit.runtime.host.processes import find_pids_with_open_files
from swarmbus.supervisor.config import NodeSettings

NAMES_MAX = 5
HELPERS = {
    "run/plane*.log": "data plane: keeps published ports open during a restart, exits when the restart grace period expires",
    "run/dns.log": "temporary DNS server: resolves service names during a restart, exits when the restart grace period expires",
    "worker/tasks/.lock": "taskd: supervises native processes, exits one minute after the last one",
}
"""Describes each helper process that keeps running after a node stops.

The key is a pattern for a file in the node's state directory that only that process keeps open, which identifies it.
"""


def describe_leftover_processes(settings: NodeSettings, tasks: Sequence[str] = ()) -> list[str]:
    """Return lines that list what still runs, why, and how to stop it. The list is empty if nothing runs."""
    lines = [describe_tasks(tasks)] if tasks else []
    lines += [f"process {pid}, {purpose}" for pid, purpose in find_helper_processes(settings).items()]
    if not lines:
        return []
    command = f"supervisor down --tasks --state-dir {shlex.quote(str(settings.state_dir))}"
    return ["still running on this host:", *(f"  {line}" for line in lines), f"to stop everything, run `{command}`"]


def find_helper_processes(settings: NodeSettings) -> dict[int, str]:
    """Return the purpose of each helper process of a stopped node, by PID."""
    state_dir = settings.state_dir.resolve()
    return {
        pid: purpose
        for pattern, purpose in HELPERS.items()
        for pid in sorted(find_pids_with_open_files({str(path) for path in state_dir.glob(pattern)}))
    }


def describe_tasks(names: Sequence[str]) -> str:
    listed = [*names[:NAMES_MAX], *(["…"] if len(names) > NAMES_MAX else [])]
    return f"{format_count(len(names), 'task')}: {', '.join(listed)}"
