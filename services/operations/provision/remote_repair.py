"""The script that reinstalls swarmbus around a node's state. It is sent together with the scripts of an upgrade.

Invariants: the state directory is only read. The broken installation's files are moved, and only after their
replacement has run. Running the script again resumes it.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from swarmbus.operations.provision.remote_install import (
    SETTINGS,
    UNIT,
    create_virtualenv,
    enable_unit,
    find_startup_error,
    get_unit_file,
    handle_stdin_request,
    has_systemd,
    install_dir,
    is_lasting_option,
    link_executables,
    parse_package_name,
    remove_upload,
    run_and_get_error,
    run_and_get_output,
    run_command,
    sibling_path,
    stage_installation,
    write_settings,
)
from swarmbus.operations.provision.remote_python import (
    COPY,
    find_site_packages,
    get_copy_dir,
    list_missing_files,
    list_python_dirs,
    switch_python,
)
from swarmbus.operations.upgrade.discovery import (
    SEALED_KEY_PREFIX,
    find_supervisor,
    get_process_owner,
    is_on_host,
    read_process_cmdline,
)
from swarmbus.operations.upgrade.remote_upgrade import (
    discard,
    find_systemd_unit,
    lock_installation,
    make_restart_function,
    read_process_environ,
)

ENTRIES = ("bin", "lib", "lib64", COPY, "pyvenv.cfg")
"""The entries of the installation directory that are replaced. Any others may be the user's."""
_PACKAGE_CHECK = r"""
import re, sys
from importlib.metadata import distribution
names = ["swarmbus"]
for package in map(distribution, names):
    names += {re.match(r"[\w.-]+", each)[0] for each in package.requires or () if ";" not in each} - set(names)
    for file in re.findall(r"(?m)^(\w[^,]*(?<!\.pyc)),", package.read_text("RECORD") or ""):
        if ".dist-info/" not in file and not file.startswith("bin/") and not package.locate_file(file).exists():
            sys.exit(f"{package.locate_file(file)} is missing")
"""
"""Python code that fails if a package lacks a file. uv records scripts in bin/, but the archive omits them."""


def diagnose(request: dict[str, Any]) -> dict[str, Any]:
    """Report what is wrong with a node's installation, without changing it."""
    home, state = install_dir(), Path(request["state_dir"])
    damage = find_damage(home)
    return {
        "damage": damage,
        "blocker": damage and find_repair_blocker(home, state),
        "version": read_last_version(home, state),
        "certificate": (state / "certificates" / "swarm-node.crt").read_text(errors="replace"),
    }


def find_damage(home: Path) -> str:
    """Return the first problem of an installation, or an empty string if it is complete and runs."""
    files = [home, *(home / "bin" / name for name in ("python3", "supervisor", "swarmctl"))]
    files += list_missing_files(get_copy_dir(home))
    if has_systemd() and run_and_get_error("systemctl", "cat", UNIT):
        files.append(get_unit_file(home))
    for path in files:
        if not path.exists():
            return f"{os.path.realpath(path)} is missing"
    try:
        why = run_and_get_error(str(home / "bin" / "supervisor"), "--version") or find_startup_error(home)
        return why or run_and_get_error(str(home / "bin" / "python3"), "-P", "-c", _PACKAGE_CHECK)
    except OSError as error:
        return str(error)


def find_repair_blocker(home: Path, state: Path) -> str:
    """Return the reason that this script must not reinstall swarmbus, with a remedy, or an empty string."""
    if run_and_get_output("dpkg", "-S", str(home / "bin" / "supervisor")):
        return (
            "it is a Debian package: run `apt install --reinstall ./FILE.deb` on the host, and run this command again"
        )
    if state.stat().st_uid != os.geteuid():
        return f"{state} belongs to another user: start the node the same way as before"
    replaced = [sibling_path(home.resolve(), "old"), *(home.resolve() / name for name in ENTRIES)]
    if any(path in (state.resolve(), *state.resolve().parents) for path in replaced):
        return f"the state directory {state} is among the files to replace: move it first"
    process = find_supervisor(state)
    if process is not None:
        directories = {Path(each).parent.resolve() for each in read_process_cmdline(process)[:1]}
        if directories != {(home / "bin").resolve()} or not is_on_host(process):
            return f"the node in {state} is running from another installation: to replace that, stop the node first"
    return ""


def read_last_version(home: Path, state: Path) -> str:
    """Return the version that the node last ran, or else the installed one, or an empty string."""
    snapshots = sorted((state / "run" / "releases").glob("*"), key=lambda path: -path.lstat().st_mtime)
    for directory in (*snapshots, find_site_packages(home)):
        for file in directory.glob("swarmbus/__init__.py"):
            for version in re.findall(r'(?m)^VERSION = "(.+)"', file.read_text(errors="replace")):
                return str(version)
    return ""


def repair(request: dict[str, Any]) -> dict[str, Any]:
    """Replace the installation with the archive, and report what the user must know."""
    home, state = install_dir(), Path(request["state_dir"])
    home.parent.mkdir(parents=True, exist_ok=True)
    lock_installation(home)
    old = sibling_path(home.resolve(), "old")
    if old.is_dir() and not any(home.glob("*")):
        # An upgrade was killed between its two renames, so the previous release is the only installation.
        os.replace(str(old), str(home.resolve()))
    broken, before = sibling_path(home, "broken"), list_packages(home)
    with stage_installation(home, create_replacement) as (staging, warning):
        if has_systemd() and find_supervisor(state) is None:
            # Otherwise, systemd's next retry would start the node before its settings are checked.
            run_command("systemctl", "stop", UNIT)
        found = [name for name in ENTRIES if os.path.lexists(home / name)]
        home.resolve().mkdir(exist_ok=True)
        if found:
            shutil.rmtree(str(broken), ignore_errors=True)
            broken.mkdir()
        for name in found:
            shutil.move(str(home / name), str(broken / name))
        for name in reversed(ENTRIES):
            if os.path.lexists(staging / name):
                shutil.move(str(staging / name), str(home / name))
    link_executables(home / "bin")
    remove_upload(home)
    discard(old)
    lost = sorted(before - list_packages(home) - {"pip", "setuptools"})
    notes = [f"moved the broken installation to {broken}, which you can delete"] if found else []
    if lost:
        notes.append(f"warning: these additional packages were not reinstalled: {', '.join(lost)}")
    return {"notes": [*notes, f"warning: {warning}"] if warning else notes}


def create_replacement(staging: Path) -> None:
    """Create an environment that keeps the files of the former Python, which running tasks may still import."""
    home = install_dir()
    create_virtualenv(staging)
    directories = {each: staging / each.relative_to(home) for each in list_python_dirs(home)}
    if any(each.name != COPY and not each.exists() for each in directories.values()):
        switch_python(staging, Path(sys.executable))
        for source, target in directories.items():
            if source.is_dir() and not target.exists():
                shutil.copytree(str(source), str(target), symlinks=True)


def list_packages(home: Path) -> set[str]:
    return {parse_package_name(each.name) for each in find_site_packages(home).glob("*.dist-info")}


def recover_running_node(request: dict[str, Any]) -> dict[str, Any]:
    """If the node is running, restore its unit, and restart it if its installation was replaced."""
    state, notes = Path(request["state_dir"]), []
    process = find_supervisor(state)
    if process is None or not process.exists():
        return {"notes": []}
    unit, may_restart = find_systemd_unit(process)
    if unit == UNIT and may_restart:
        if not SETTINGS.exists():
            variables = {name: text for name, text in read_process_environ(process).items() if is_lasting_option(name)}
            if variables:
                write_settings(variables)
                notes.append(f"restored {SETTINGS} from the running node")
        if run_and_get_error("systemctl", "cat", UNIT):
            why = enable_unit()
            if why:
                sys.exit(why)
            notes.append(f"restored {UNIT}")
    if not request["is_repaired"]:
        return {"notes": notes}
    # A restart would lock a manager with autolock, and the user may not have saved the key.
    if not may_restart or (state / "certificates" / "swarm-node.key").read_bytes().startswith(SEALED_KEY_PREFIX):
        advice = "restart it, and unlock it if it uses autolock"
        return {"notes": [*notes, f"warning: the node still runs from the broken installation: {advice}"]}
    lock_installation(install_dir())
    node = {"unit": unit, "pid": int(process.name), "owner": get_process_owner(process), "state_dir": str(state)}
    why = make_restart_function({**node, "python": str(install_dir() / "bin" / "python3")})("")
    if why:
        sys.exit(why)
    return {"notes": [*notes, "restarted the node, but not its tasks"]}


if __name__ == "__main__":
    handle_stdin_request({"diagnose": diagnose, "repair": repair, "recover": recover_running_node})
