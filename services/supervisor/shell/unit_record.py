"""Records, outside the state directory, that a systemd unit has a node. The record is a drop-in of that unit.

An unmounted state directory looks like a new one, so only a file elsewhere can show that a node is missing
(``core/identity.py``). The drop-in also makes systemd mount the directory first, and lets ``supervisor up`` find the unit
that runs the node.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path

from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic
from swarmbus.supervisor.shell.systemd import VARIABLE

UNITS_DIR = Path("/etc/systemd/system")
SUPERVISOR_PID = os.getpid()
"""Read at import, so that the fork that reads the settings examines the supervisor and not itself."""
CGROUP_FILE = Path(f"/proc/{SUPERVISOR_PID}/cgroup")
PARENT_NAME = read_text_or_empty(Path(f"/proc/{os.getppid()}/comm")).strip()
REQUESTS_DIR = Path("/run")
RECORD_NAME = "swarmbus-node.conf"
RELOAD_TIMEOUT_S = 20.0
_RECORD = """\
# Written by swarmbus. While this file exists, the unit doesn't replace a missing node with a new one.
[Unit]
RequiresMountsFor="{}"
"""


def is_started_by_unit() -> bool:
    """Return whether this is a unit's main process. Any program that a unit starts can inherit its variables."""
    if main_pid := os.environ.get("SYSTEMD_EXEC_PID"):
        return main_pid == str(SUPERVISOR_PID)
    return bool(os.environ.get(VARIABLE)) and PARENT_NAME == "systemd"  # Before version 248, systemd sets no PID.


def find_own_unit() -> str:
    """Return the system unit whose main process this is, or an empty string. A user's units don't count."""
    groups = read_text_or_empty(CGROUP_FILE) if is_started_by_unit() else ""
    units = re.findall(r"/([^/\n]+\.service)(?=[/\n])", groups)
    return units[-1] if units and not any(unit.startswith("user@") for unit in units) else ""


def get_record_path(unit: str) -> Path:
    return UNITS_DIR / f"{unit}.d" / RECORD_NAME


def find_recorded_unit(state_dir: Path) -> str:
    """Return the unit whose node has this state directory, or an empty string."""
    for record in sorted(UNITS_DIR.glob(f"*.service.d/{RECORD_NAME}")):
        for text in re.findall(r'(?m)^RequiresMountsFor="(.*)"$', read_text_or_empty(record)):
            recorded = re.sub(r"\\(.)", r"\1", text).replace("%%", "%")
            if os.path.realpath(recorded) == os.path.realpath(state_dir):
                return record.parent.stem
    return ""


def find_node_record(state_dir: Path) -> str:
    """Return the path of the record that a node must already exist for this start, or an empty string.

    A unit's own record counts whichever directory it names, because a moved directory can be unmounted too.
    """
    own = find_own_unit() if os.environ.get(VARIABLE) else ""
    unit = own if own and get_record_path(own).exists() else find_recorded_unit(state_dir)
    return str(get_record_path(unit)) if unit else ""


def can_record_own_unit() -> bool:
    return bool(find_own_unit()) and os.access(UNITS_DIR, os.W_OK, effective_ids=True)


def record_node(unit: str, state_dir: Path) -> None:
    """Record that a unit has a node in this directory. Raises OSError."""
    # Name the target of a symbolic link too, because systemd doesn't follow links to find the mounts.
    paths = dict.fromkeys((os.path.normpath(state_dir), os.path.realpath(state_dir)))
    quoted = (re.sub(r'(["\\])', r"\\\1", path).replace("%", "%%") for path in paths)
    path, text = get_record_path(unit), _RECORD.format('"\nRequiresMountsFor="'.join(quoted))
    if read_text_or_empty(path) == text:
        return
    path.parent.mkdir(exist_ok=True)
    write_atomic(path, os.fsencode(text), mode=0o644)
    with suppress(OSError, subprocess.TimeoutExpired):  # systemd reads the file at the next boot in any case.
        subprocess.run(("systemctl", "daemon-reload"), capture_output=True, timeout=RELOAD_TIMEOUT_S, check=False)


def write_start_request(unit: str, options: dict[str, str]) -> Path:
    """Give the unit options that apply while this process runs, and return the file, which the caller deletes."""
    path = _get_request_path(unit)
    write_atomic(path, json.dumps({"pid": os.getpid(), "options": options}).encode())
    return path


def read_start_request() -> dict[str, str] | None:
    """Return the options of the ``supervisor up`` that is starting this unit, or None if there is no such command.

    The request of a killed command is ignored, so that it can't force a new cluster at a later restart.
    """
    unit = find_own_unit()
    text = read_text_or_empty(_get_request_path(unit)) if unit else ""
    request = json.loads(text) if text else None
    return dict(request["options"]) if request and os.path.exists(f"/proc/{request['pid']}") else None


def _get_request_path(unit: str) -> Path:
    return REQUESTS_DIR / f"{unit}.start-request"
