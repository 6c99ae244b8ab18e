"""The script that ``swarmctl uninstall`` runs on a host. It is sent together with ``remote_install.py``.

It works with whichever release is installed, and leaves the cluster with that release's ``supervisor leave``.

Invariants: nothing is removed until the node has left. A manager leaves without the cluster's consent only if it is the
last one and the user has confirmed that. Volumes are deleted only on request. Running the script again resumes it.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmbus.kit.runtime.host.apparmor import remove_profile
from swarmbus.operations.provision.remote_install import (
    INSTALL_DIR,
    LEFT_MARKER,
    NODE_RECORD,
    OPTIONS_FILE,
    PROGRAMS,
    SUPERVISOR,
    UNIT,
    get_last_error_line,
    get_link_dir,
    get_settings_file,
    get_state_dir,
    handle_stdin_request,
    has_node_identity,
    has_systemd,
    install_dir,
    is_root,
    read_settings,
    run_and_get_error,
    run_and_get_output,
    run_command,
    sibling_path,
)
from swarmbus.operations.provision.remote_python import get_python_dir, get_upload_dir
from swarmbus.operations.upgrade.discovery import discover_local_nodes

MOUNT_TABLE = Path("/proc/self/mountinfo")
_IDENTITY = "import sys; from pathlib import Path; from swarmbus.kit.bus.identity import look_at_identity as look;"
_IDENTITY += "found = look(Path(sys.argv[1])); print(found.node_id, found.role)"
"""Python code that prints a node's ID and role. It uses only names that exist in every release."""


def uninstall(request: dict[str, Any]) -> dict[str, Any]:
    """Leave the cluster, remove the installation, and verify that it is gone."""
    home, settings = install_dir(), read_settings()
    configured = get_state_dir(settings)
    state = Path(request["state_dir"] or configured).resolve()
    is_installed = (home / "bin" / "supervisor").exists()
    copies = [sibling_path(home, suffix) for suffix in ("broken", "in-use", "old", "replaced", "new")]
    check_can_uninstall(home, state, configured.resolve())
    pythons = (get_python_dir(home), get_upload_dir(home))
    check_no_mounts(home, *copies, *pythons)
    is_destroyed = has_node_identity(state) and leave_cluster(home, state, settings, request)
    if request["volumes"]:
        check_no_mounts(state / "worker")
    remove_unit()
    remove_profile()
    links = [get_link_dir() / name for name in PROGRAMS]
    paths = [link for link in links if link.resolve() == home.resolve() / "bin" / link.name] + copies
    if is_installed:
        # Rename the installation first, so that an interruption leaves no partial one under its name.
        remove_path(copies[-1])
        home.rename(copies[-1])
    if (state / ".lock").exists():  # Only a node's own directory has this file.
        if request["volumes"]:
            paths += [state / "worker"]
        paths += [
            state.with_name(f"{state.name}.log"),
            state / "https.pem",
            state / "control.sock",
            state / OPTIONS_FILE,
        ]
    if is_root():
        paths.append(NODE_RECORD)
    for path in (*paths, get_settings_file()):
        remove_path(path)
    for directory in (state / "worker" / "volumes", state / "worker", Path("/run/swarmbus"), NODE_RECORD.parent):
        with suppress(OSError):  # Keep a directory that isn't empty.
            directory.rmdir()
    kept, standby = remove_empty_state_dir(state), list_standby_services() if is_destroyed else ""
    result = {"was_installed": is_installed, "is_destroyed": is_destroyed, "kept": kept, "standby": standby}
    result["docker_volumes"] = list_docker_volumes() if is_installed else []
    for path in pythons:  # Remove them last, because one may be the Python that runs this script.
        remove_path(path)
    return result


def list_docker_volumes() -> list[str]:
    """Return the named volumes of the host's Docker engine, if it has one."""
    names = run_and_get_output("timeout", "10", "docker", "volume", "ls", "--quiet").split()
    return sorted(name for name in names if not re.fullmatch(r"[0-9a-f]{64}", name))


def list_standby_services() -> str:
    """Return the names of the Docker Swarm services that a migration stopped, if this host is one of its managers."""
    command = ("docker", "service", "ls", "--filter=label=swarmbus.migration", "--format={{.Name}}")
    return ", ".join(run_and_get_output("timeout", "10", *command).split())


def check_can_uninstall(home: Path, state: Path, configured: Path) -> None:
    program = home / "bin" / "supervisor"
    if not is_root() and not home.exists() and Path(INSTALL_DIR, "bin", "supervisor").exists():
        sys.exit(f"only root can uninstall {INSTALL_DIR}: log in as root, or as a user whose sudo needs no password")
    if run_and_get_output("dpkg", "-S", str(program)):
        sys.exit("swarmbus is installed as a Debian package: run `supervisor leave`, and then `apt purge swarmbus`")
    if has_node_identity(state) and not program.exists():
        sys.exit(f"{state} contains a node, but swarmbus is not installed in {home}: run `supervisor leave` first")
    if is_within(state, home.resolve()):
        sys.exit(f"the state directory {state} is inside {home}, which would be deleted: move it first")
    # The unit can run a node of another installation, with a state directory that its settings don't name.
    main_pid = run_and_get_output("systemctl", "show", "--property=MainPID", "--value", UNIT) if is_root() else ""
    others = {
        node.state_dir
        for node in discover_local_nodes()
        if is_within(Path(node.python), home) or str(node.supervisor_pid) == main_pid
    }
    others |= {configured} if has_node_identity(configured) else set()
    for other in sorted(others - {state}):
        sys.exit(
            f"the node in {other} uses this installation: select it with --state-dir, or run `supervisor leave` for it"
        )


def is_within(path: Path, directory: Path) -> bool:
    return directory in (path, *path.parents)


def check_no_mounts(*directories: Path) -> None:
    """Exit if deleting a directory would reach into another file system, such as a network share."""
    for line in MOUNT_TABLE.read_text(errors="replace").splitlines():
        path = Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), line.split()[4]))
        for directory in directories:
            if is_within(path, directory.parent.resolve() / directory.name):
                sys.exit(f"cannot delete {directory}, because {path} is a mount point: unmount it first")


def leave_cluster(home: Path, state: Path, settings: dict[str, str], request: dict[str, Any]) -> bool:
    """Run ``supervisor leave``, and return whether that destroyed the cluster."""
    python = str(home / "bin" / "python3")
    found = run_command(python, "-P", "-c", _IDENTITY, str(state / "certificates"))
    if found.returncode:
        sys.exit(f"cannot read the node's identity: {get_last_error_line(found.stderr)}")
    node_id, role = found.stdout.split()
    known = state / "state.json"
    managers = json.loads(known.read_text()).get("managers", []) if known.exists() else []
    is_manager = role.endswith("manager")
    is_last = is_manager and all(each["node_id"] == node_id for each in managers)
    if is_last and not request["destroy_cluster"]:
        standby = list_standby_services()
        advice = (
            f". Docker Swarm has the suspended services {standby}: see `swarmctl import docker --stack NAME --rollback`"
        )
        sys.exit(
            "this is the last manager, so uninstalling it permanently deletes the cluster with its services and "
            "secrets: promote another node first, or confirm with --destroy-cluster. If you have volume backups, first "
            "save the output of `swarmctl volume key`, which you need to restore them" + (advice if standby else "")
        )
    if is_manager and not is_last and request["force"]:
        sys.exit(
            "cannot use --force on a manager, because the cluster could lose its quorum: demote the node first. If "
            "the cluster is gone, run `supervisor leave --force` on the host"
        )
    options = ["--state-dir", str(state), *(["--force"] if is_last or request["force"] else [])]
    why = run_and_get_error(python, *SUPERVISOR, "leave", *options, env={**os.environ, **settings})
    if why or has_node_identity(state):
        sys.exit(f"`supervisor leave` failed, so nothing was uninstalled: {why or 'the node still has its identity'}")
    return is_last


def remove_unit() -> None:
    """Stop and disable the systemd unit, which also removes the link to its file."""
    if not has_systemd() or run_and_get_error("systemctl", "cat", UNIT):
        return
    for verb in ("stop", "reset-failed", "disable"):
        run_command("systemctl", verb, UNIT)
    for check in ("is-active", "is-enabled"):
        if not run_and_get_error("systemctl", check, UNIT):
            sys.exit(f"cannot remove {UNIT}: run `systemctl disable --now {UNIT}` for the reason")


def remove_path(path: Path) -> None:
    """Remove a file or directory, if it exists. Raises OSError if anything remains."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()


def remove_empty_state_dir(state: Path) -> list[str]:
    """Remove the state directory unless it has volumes or the user's files, and return the paths of those."""
    own = {state / ".lock", state / LEFT_MARKER}
    kept = sorted(set(state.glob("*")) - own)
    if not kept:
        for path in own:
            remove_path(path)
        with suppress(OSError):  # The directory is missing, or is a mount point.
            state.rmdir()
    return [str(path) for path in kept]


if __name__ == "__main__":
    handle_stdin_request({"uninstall": uninstall})
