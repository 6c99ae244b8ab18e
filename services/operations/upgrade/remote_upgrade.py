"""The script that ``swarmctl node upgrade`` runs on a host to find its nodes and upgrade one of them.

It is sent in the same way as ``operations/provision/remote_install.py``, and together with that module.

Invariants: a node that fails to start with the new release is rolled back, even if the client has disconnected or an
earlier attempt installed the release. The directory ``NAME.old`` is either a complete installation or absent. No
secret appears on a command line. Code that a user owns runs with that user's privileges, even if this script runs as
root.
"""

from __future__ import annotations

import encodings.cp437  # noqa: F401 - zipfile loads this codec lazily, when the owner may be unable to read it
import fcntl
import hashlib
import io
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from swarmbus.operations.provision.remote_install import (
    CHECK_INTERVAL_S,
    INSTALL_DIR,
    PREFIX,
    SANDBOX_CHECK,
    SUPERVISOR,
    UNIT,
    describe_platform,
    find_last_exit_reason,
    get_last_error_line,
    get_link_dir,
    get_state_dir,
    handle_stdin_request,
    has_systemd,
    install_sandbox_profile,
    is_python_suitable,
    link_executables,
    parse_package_name,
    remove_package,
    run_and_get_error,
    run_and_get_output,
    run_command,
    run_package_command,
    sibling_path,
    stage_installation,
    write_missing_programs,
)
from swarmbus.operations.provision.remote_python import (
    COPY,
    find_python_to_copy,
    find_site_packages,
    get_copy_dir,
    get_python_dir,
    list_unused_pythons,
    parse_version,
    read_manifest,
    switch_python,
    uses_system_packages,
)
from swarmbus.operations.upgrade.discovery import (
    LocalNode,
    certificate_has_node_id,
    compute_key_possession_proof,
    discover_local_nodes,
    read_process_cmdline,
)

READY_TIMEOUT_S = 300.0
RESTARTS_MAX = 2
"""The number of automatic restarts after which a node counts as failed.

Without this limit, systemd would retry forever.
"""
FIRST_START_SETTINGS = ("join_token", "join_token_file", "force_new_cluster")
"""Settings that only a node's first start needs.

A restart omits them, and the join token files have already been deleted.
"""
FILE_BYTES_MAX = 256 << 20
"""The maximum number of bytes hashed per file. No dependency of swarmbus has a larger file."""
DETACH = "--detach"
_EXTENSION = "*.cpython-3*.so"
"""The modules that only one version of Python loads."""
_HIDE_FROM_OTHER_PYTHONS = """
import os, sys
if "python%d.%d" % sys.version_info[:2] not in __file__.split("/"):
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
"""
"""A ``sitecustomize`` module. Until its restart, a node starts the new Python with the old packages in PYTHONPATH."""
_PRINT_WORKING_DRIVERS = """
from contextlib import suppress
from importlib.metadata import entry_points
for driver in entry_points(group="swarmbus.drivers"):
    with suppress(Exception):
        driver.load()
        print("driver", driver.name)
"""


# -- node discovery


def find_running_nodes(request: dict[str, Any]) -> dict[str, Any]:
    """Return the requested nodes that run on this host. Changes nothing and runs none of their programs."""
    found: dict[str, Any] = {}
    for node in discover_local_nodes():
        node_id = next((wanted for wanted in request["nodes"] if certificate_has_node_id(node.certificate, wanted)), "")
        if not node_id:
            continue
        try:
            described = describe_running_node(node, request.get("packages", {}))
        except OSError:  # Skip a node that has stopped in the meantime.
            continue
        if found.setdefault(node_id, described) != described:
            paths = " and ".join(sorted(repr(each["state_dir"]) for each in (found[node_id], described)))
            sys.exit(f"two processes claim to be node {node_id}, in {paths}: stop the one that is not that node")
    stopped = find_interrupted_node()
    for node_id in set(request["nodes"]) - set(found):
        if stopped and certificate_has_node_id(stopped.certificate, node_id):
            found[node_id] = {**describe_running_node(stopped, request.get("packages", {})), "runs": ""}
    return found


def find_interrupted_node() -> LocalNode | None:
    """Return the node of the systemd unit if an upgrade of it never finished.

    The node may not be running, so its PID is 0. Only files that root controls are considered.
    """
    install_dir = Path(INSTALL_DIR)
    with suppress(OSError):
        state = get_state_dir({})
        paths = (install_dir, state, sibling_path(install_dir, "old"))
        if not any(path.lstat().st_uid for path in paths) and has_systemd():
            certificate = (state / "certificates" / "swarm-node.crt").read_text(errors="replace")
            return LocalNode(str(install_dir / "bin" / "python3"), state, 0, [0, 0], certificate)
    return None


def describe_running_node(node: LocalNode, wanted: dict[str, str]) -> dict[str, Any]:
    python, state, pid = node.python, node.state_dir, node.supervisor_pid
    install_dir = Path(python).parent.parent
    packages = find_site_packages(install_dir, python)
    package = packages / "swarmbus"
    kind = detect_install_type(install_dir, package)
    # Read with the permissions of the node's user, because that user controls these paths.
    with use_file_permissions_of(node.owner[0]):
        releases = sorted((state / "run" / "releases").glob("*"), key=lambda path: path.stat().st_mtime)
        digests = {
            "release": compute_package_digest(package),
            "held": [
                name for name, digest in wanted.items() if compute_package_digest(package.with_name(name)) == digest
            ],
            "runs": compute_package_digest(releases[-1] / "swarmbus") if releases else "",
            # An upgrade replaces no other kind of installation, so a directory with this name is then the user's.
            "has_previous": kind in ("environment", "deb") and sibling_path(install_dir.resolve(), "old").is_dir(),
            "needs_python_copy": find_python_to_copy(install_dir) is not None,
            "uploaded_python": parse_version(read_manifest(get_copy_dir(install_dir)).get("version", "")),
            "compiled": list_compiled_packages(packages),
            "uses_system_packages": uses_system_packages(install_dir),
        }
    copy = get_copy_dir(install_dir).name
    runs_former_python = bool(pid) and copy != COPY and f"/{copy}/bin/" not in os.readlink(f"/proc/{pid}/exe")
    version = [*parse_version(packages.parent.name), 0, 0]
    unit, may_restart = find_systemd_unit(Path("/proc", str(pid))) if pid else (UNIT, True)
    return {
        "python": python,
        "state_dir": str(state),
        "pid": pid,
        "owner": node.owner,
        "key_proof": compute_key_possession_proof(node),
        "unit": unit,
        "may_restart": may_restart,
        "home": str(install_dir.resolve()),
        "kind": kind,
        **digests,
        "runs_former_python": runs_former_python,
        "system": describe_platform(version[:2]),
        "host_python": sys.version_info[:2] if is_python_suitable() else [],
    }


def list_compiled_packages(packages: Path) -> list[str]:
    """Return the packages that only work with one version of Python, and any such modules that are in no package."""
    owners = {
        line.partition(",")[0]: parse_package_name(record.parent.name)
        for record in packages.glob("*.dist-info/RECORD")
        if record.is_file()
        for line in record.read_text(errors="replace").splitlines()
    }
    # mypyc gives a helper module a new name in each version of a package, so upgrades have left unused ones behind.
    files = (str(each.relative_to(packages)) for each in packages.rglob(_EXTENSION) if "__mypyc." not in each.name)
    return sorted({owners.get(each, each) for each in files})


def find_systemd_unit(process: Path) -> tuple[str, bool]:
    """Return a node's systemd unit and whether this process can restart it. A manually started node has no unit."""
    units = re.findall(r"([^/\n]+\.service)\n", (process / "cgroup").read_text())
    if not units:
        return "", True
    if (
        has_systemd()
        and run_and_get_output("systemctl", "show", "--value", "--property=MainPID", units[-1]) == process.name
    ):
        return units[-1], True
    is_main = read_process_environ(process).get("SYSTEMD_EXEC_PID") == process.name
    return (units[-1], False) if is_main else ("", True)


def read_process_environ(process: Path) -> dict[str, str]:
    lines = (process / "environ").read_text(errors="surrogateescape").split("\0")
    return dict(line.split("=", 1) for line in lines if "=" in line)


def detect_install_type(install_dir: Path, package: Path) -> str:
    if not (install_dir / "pyvenv.cfg").exists():
        return "system"
    if not package.is_dir():
        return "checkout"
    return "deb" if run_and_get_output("dpkg", "-S", str(install_dir / "bin" / "supervisor")) else "environment"


def compute_package_digest(package: Path) -> str:
    """Return a location-independent digest of a package's contents, or an empty string if the package doesn't exist."""
    digest = hashlib.sha256()
    for path in [package, *sorted(package.rglob("*"))]:
        if path.is_file() and "__pycache__" not in path.parts and path.suffix != ".md":
            with path.open("rb") as file:
                digest.update(os.fsencode(str(path.relative_to(package))) + b"\0" + file.read(FILE_BYTES_MAX) + b"\0")
    return digest.hexdigest() if package.exists() else ""


def get_supervisor_status(python: str, state: Path, owner: list[int]) -> dict[str, Any]:
    """Return the status from the node's supervisor, or an empty dict if the supervisor isn't running."""
    done = run_as_user(owner, python, *SUPERVISOR, "status", "--json", "--state-dir", str(state))
    status: dict[str, Any] = json.loads((done.stdout if done.returncode == 0 else "") or "{}")
    return status


# -- privileges


def run_as_user(owner: list[int], *args: str, **more: Any) -> subprocess.CompletedProcess[str]:
    """Run a node's executable as the node's user, because that user controls the executable."""
    more.setdefault("cwd", "/")
    # Start a new session, so that the program can't inject input into this process's terminal.
    more["start_new_session"] = True
    return run_command(*args, preexec_fn=lambda: switch_to_user(owner), **more)


@contextmanager
def use_file_permissions_of(uid: int) -> Iterator[None]:
    """Temporarily switch to another user's file permissions, if this process runs as root."""
    own = os.geteuid()
    os.seteuid(own or uid)
    try:
        yield
    finally:
        os.seteuid(own)


def switch_to_user(owner: list[int]) -> None:
    uid, gid = owner
    if os.geteuid() == 0 and uid:
        os.setgroups([])
        os.setgid(gid)
        os.setuid(uid)


def as_owner(install_dir: Path, do: Callable[[], None]) -> None:
    """Modify an installation as the user who owns it, so that ownership is preserved and that user can't gain root."""
    seen = next((each.lstat() for each in (install_dir, *install_dir.parents) if each.lstat().st_uid), None)
    if seen is None or os.geteuid():
        do()
        return
    child = os.fork()
    if not child:
        code = 1
        try:
            switch_to_user([seen.st_uid, seen.st_gid])
            do()
            code = 0
        except (OSError, subprocess.SubprocessError, tarfile.TarError, SystemExit) as error:
            print(error, file=sys.stderr, flush=True)
        finally:
            os._exit(code)
    if os.waitpid(child, 0)[1]:
        sys.exit(1)  # The child process has already printed the error.


# -- installation


def upgrade(request: dict[str, Any]) -> dict[str, Any]:
    """Install the uploaded release, if any, and restart the node. Roll back if the node doesn't become ready."""
    node = request["node"]
    install_dir = Path(node["home"])
    old, replaced = sibling_path(install_dir, "old"), sibling_path(install_dir, "replaced")
    if (
        node["kind"] == "environment"
        and run_as_user(node["owner"], "env", node["python"], "-c", "import ssl").returncode
    ):
        sys.exit(f"{node['python']} no longer runs: to repair the installation, run `swarmctl node add [USER@]HOST`")
    lock_installation(install_dir)
    start = make_restart_function(node)

    def modify_installation(do: Callable[[], None]) -> None:
        do() if node["kind"] == "deb" else as_owner(install_dir, do)

    def install() -> None:
        installer = install_package if node["kind"] == "deb" else install_release
        discard(replaced)
        if not is_resumed:
            discard(old)
        # Keep the current installation as the rollback copy, unless an earlier attempt was interrupted. In that case,
        # the current installation is untested, so keep the existing rollback copy.
        installer(install_dir, replaced if is_resumed else old, request)
        discard(replaced)

    is_resumed = has_previous_release(node, old)
    if request["brings"]:
        modify_installation(install)
    profile = "" if node["owner"][0] else install_sandbox_profile()
    why = start(request["unlock_key"])
    if why and (request["brings"] or is_resumed):
        modify_installation(lambda: roll_back(install_dir, old))
        rollback_error = start(request["unlock_key"])
        if rollback_error:
            sys.exit(f"{why}; the previous version also failed to start: {rollback_error}")
        sys.exit(f"{why}; the node was rolled back to its previous version")
    if why:
        sys.exit(why)
    if request["brings"] or node["has_previous"]:
        modify_installation(lambda: discard(old))
    if node["kind"] == "environment":
        modify_installation(lambda: remove_unused_pythons(install_dir, Path(node["python"]).parent.parent))
    warning = ""
    with use_file_permissions_of(node["owner"][0]):
        if request["brings"] and node["kind"] == "environment" and find_python_to_copy(install_dir):
            warning = "cannot copy the host's Python, so a distribution upgrade may stop the node"
    problem = run_as_user(node["owner"], node["python"], "-P", "-c", SANDBOX_CHECK).stdout.strip()
    return {"warning": warning, "profile": profile, "problem": problem}


def lock_installation(install_dir: Path) -> None:
    """Make this process the only one that upgrades an installation, and let it finish after Ctrl+C or a hangup."""
    try:
        # Lock the parent directory, because the installation itself is replaced. The lock lasts until the process exits.
        fcntl.flock(os.open(str(install_dir.parent), os.O_RDONLY | os.O_DIRECTORY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"another upgrade of {install_dir} is still in progress: wait for it, and run this command again")
    except OSError:  # Continue without a lock if the directory is unreadable, or its file system has no locks.
        pass
    for number in (signal.SIGINT, signal.SIGHUP):
        # Ignore the signal with an empty handler instead of SIG_IGN, which the restarted node would inherit.
        signal.signal(number, lambda *_: None)
    with suppress(OSError):  # Leave the terminal's process group, so that Ctrl+C doesn't reach dpkg or systemctl.
        os.setsid()


def has_previous_release(node: dict[str, Any], old: Path) -> bool:
    """Return whether an interrupted upgrade left the release that the node last ran in ``old``.

    If the node runs another release, that upgrade restarted it successfully, and ``old`` is obsolete.
    """
    with use_file_permissions_of(node["owner"][0]):
        package = find_site_packages(old) / "swarmbus"
        return package.is_dir() and node["runs"] in ("", compute_package_digest(package))


def discard(directory: Path) -> None:
    """Delete an installation. Rename it first, so that an interruption leaves no partial one under its name.

    The sandbox of a running database may have the installation mounted, and runs its programs for every command.
    Such an installation stays in ``NAME.in-use`` until a later upgrade finds it unused.
    """
    shutil.rmtree(str(directory.with_suffix(".new")), ignore_errors=True)
    trash = directory.with_suffix(".in-use")
    if directory.exists():
        trash.mkdir(exist_ok=True)
        os.replace(str(directory), tempfile.mkdtemp(dir=trash))
    for installation in trash.glob("*"):
        if not is_mounted(f"{trash.suffix}/{installation.name}"):
            shutil.rmtree(str(installation), ignore_errors=True)
    with suppress(OSError):  # It is missing, or isn't empty.
        trash.rmdir()


def remove_unused_pythons(install_dir: Path, alias: Path) -> None:
    for directory in list_unused_pythons(install_dir, alias):
        # A replaced installation that a sandbox still uses may link to the Python that 0.5.0 uploaded.
        if directory != get_python_dir(install_dir) or not sibling_path(install_dir, "in-use").exists():
            shutil.rmtree(str(directory), ignore_errors=True)


def is_mounted(part_of_path: str) -> bool:
    """Return whether any process has a mount whose source has this text. The kernel reports the path after a rename."""
    for process in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # The process has exited.
            if part_of_path.encode() in Path("/proc", process, "mountinfo").read_bytes():
                return True
    return False


def roll_back(install_dir: Path, old: Path) -> None:
    """Restore the release in ``old``.

    Swap the directories by renaming them, because systemd may be starting the node right now.
    """
    failed = sibling_path(install_dir, "replaced")
    discard(failed)
    os.replace(str(install_dir), str(failed))
    os.replace(str(old), str(install_dir))
    discard(failed)


def install_release(install_dir: Path, old: Path, request: dict[str, Any]) -> None:
    """Replace the installed release and keep it as ``old``. Other packages, such as drivers, are preserved."""

    def prepare(staging: Path) -> None:
        shutil.copytree(str(install_dir), str(staging), symlinks=True)
        if request.get("replaces_python"):
            replace_python(staging, sys.stdin.buffer.read(request["python_bytes"]))

    with stage_installation(install_dir, prepare) as (staging, _):
        if request.get("replaces_python"):
            check_drivers(list_drivers(install_dir) - list_drivers(staging), install_dir)
        write_missing_programs(staging, install_dir)
        os.replace(str(install_dir), str(old))
        os.replace(str(staging), str(install_dir))
    if (get_link_dir() / "swarmctl").resolve() == install_dir.resolve() / "bin" / "swarmctl":
        link_executables(install_dir / "bin")


def replace_python(staging: Path, upload: bytes) -> None:
    """Move an environment and its packages to an uploaded Python, or without one, to the Python of this script."""
    before = find_site_packages(staging)
    with tempfile.TemporaryDirectory(dir=str(staging)) as scratch:
        if upload:
            with tarfile.open(fileobj=io.BytesIO(upload), mode="r|gz") as archive:
                archive.extraction_filter = getattr(tarfile, "data_filter", None)
                archive.extractall(scratch)  # noqa: S202 - it comes from the cluster's administrator
        switch_python(staging, Path(scratch, "bin", "python3") if upload else Path(sys.executable))
    packages = find_site_packages(staging)
    if packages == before:
        return
    # The client has checked that the release replaces each compiled package, except for backports.zstd of 0.5.0.
    shutil.rmtree(str(packages))
    ignored = shutil.ignore_patterns("__pycache__", _EXTENSION, "backports_zstd-*")
    shutil.copytree(str(before), str(packages), symlinks=True, ignore=ignored)
    shutil.rmtree(str(packages / "backports" / "zstd"), ignore_errors=True)
    with (before / "sitecustomize.py").open("a") as file:
        file.write(_HIDE_FROM_OTHER_PYTHONS)
    # An old pip doesn't run on a new Python.
    for wheel in (
        get_copy_dir(staging).glob("lib*/*/ensurepip/_bundled/pip-*.whl") if (packages / "pip").exists() else ()
    ):
        for name in ("pip", "pip-0.dist-info"):
            remove_package(packages, name)
        with zipfile.ZipFile(str(wheel)) as pip:
            pip.extractall(str(packages))  # noqa: S202 - it is part of Python


def list_drivers(install_dir: Path) -> set[str]:
    """Return the drivers that load in an installation."""
    output = run_and_get_output(str(install_dir / "bin" / "python3"), "-I", "-c", _PRINT_WORKING_DRIVERS)
    return set(re.findall(r"(?m)^driver .+", output))


def check_drivers(lost: set[str], install_dir: Path) -> None:
    for driver in sorted(lost):
        sys.exit(
            f"the {driver} does not load with the new version and its Python, so the node was not changed: update or "
            f"remove the driver's package in {install_dir}, and run this command again"
        )


def install_package(install_dir: Path, old: Path, request: dict[str, Any]) -> None:
    """Install the uploaded package with dpkg if it suits this host, and keep the previous files as ``old``."""
    with tempfile.TemporaryDirectory() as scratch:
        package = Path(scratch, "swarmbus.deb")
        with package.open("wb") as file:
            shutil.copyfileobj(sys.stdin.buffer, file)
        why = find_package_mismatch(package, Path(scratch, "files"), install_dir, request["release"])
        if why:
            sys.exit(why)
        copy = sibling_path(install_dir, "new")
        shutil.copytree(str(install_dir), str(copy), symlinks=True)
        os.replace(str(copy), str(old))
        drivers = list_drivers(install_dir)
        done = run_package_command("dpkg", "--install", str(package))
    lost = set() if done.returncode else drivers - list_drivers(install_dir)
    if done.returncode or lost:
        # Restore the old files, because dpkg leaves the new ones installed if it detects a missing dependency after
        # unpacking them.
        roll_back(install_dir, old)
        check_drivers(lost, install_dir)
        sys.exit(" ".join(done.stderr.partition("\n\n")[0].split()))


def find_package_mismatch(package: Path, files: Path, install_dir: Path, release: str) -> str:
    """Return the reason that a package doesn't suit this host, or an empty string if it does."""
    why = run_and_get_error("dpkg-deb", "--extract", str(package), str(files))
    if why:
        return f"dpkg cannot read the package: {why}"
    swarmbus = next(files.glob("opt/*/lib/python3*/site-packages/swarmbus"), files)
    if compute_package_digest(swarmbus) != release:
        return "the package contains a different version than the host that you are upgrading from"
    python = swarmbus.parents[1].name
    bundled = str(swarmbus.parents[3] / COPY / "bin" / python)
    if not (install_dir / "lib" / python).is_dir() and not run_and_get_output(bundled, "--version"):
        return f"the package is built for {python}, so it is for a different Debian release"
    return ""


# -- restarting with the same settings


def make_restart_function(node: dict[str, Any]) -> Callable[[str], str]:
    """Return a function that restarts a node in the same way that it was originally started.

    The function takes the unlock key, and returns an error message or an empty string on success.
    """
    if node["unit"]:
        return lambda key: restart_with_systemd(node, key)
    process = Path("/proc", str(node["pid"]))
    args = read_process_cmdline(process)
    options = without_join_options(args[args.index("up") + 1 :])
    variables = read_process_environ(process)
    for name in FIRST_START_SETTINGS:
        variables.pop(PREFIX + name.upper(), None)
    directory, state = os.readlink(str(process / "cwd")), node["state_dir"]

    def run_supervisor_command(*args: str) -> str:
        """Run a supervisor command, and return its error message or an empty string."""
        done = run_as_user(node["owner"], node["python"], *SUPERVISOR, *args, env=variables, cwd=directory)
        return get_last_error_line(done.stderr) if done.returncode else ""

    def restart(key: str) -> str:
        run_supervisor_command("down", "--state-dir", state)
        why = run_supervisor_command("up", DETACH, *options)
        is_gone = not get_supervisor_status(node["python"], Path(state), node["owner"])
        return why or "the node exited" if is_gone else wait_until_ready(node, key, why, lambda: False)

    return restart


def without_join_options(args: list[str]) -> list[str]:
    """Return a node's options without those that only apply to its first start."""
    flags = {"--" + name.replace("_", "-") for name in FIRST_START_SETTINGS}
    retained, rest = [], iter(args)
    for arg in rest:
        if arg in flags and arg != "--force-new-cluster":
            next(rest, None)
        elif arg.partition("=")[0] not in flags and arg != DETACH:
            retained.append(arg)
    return retained


def restart_with_systemd(node: dict[str, Any], key: str) -> str:
    unit, started_at = node["unit"], f"@{int(time.time())}"  # noqa: TID251 - this script can't import the swarmbus clock
    run_command("systemctl", "daemon-reload")
    restart_error = run_and_get_error("systemctl", "restart", unit)
    _, before = get_systemd_unit_state(unit)

    def has_failed() -> bool:
        state, restarts = get_systemd_unit_state(unit)
        return state == "failed" or restarts >= before + RESTARTS_MAX

    why = wait_until_ready(node, key, restart_error, has_failed)
    return why and (find_last_exit_reason(started_at, unit) or restart_error or why)


def get_systemd_unit_state(unit: str) -> tuple[str, int]:
    """Return a unit's state and its number of automatic restarts."""
    output = run_and_get_output("systemctl", "show", "--property=ActiveState", "--property=NRestarts", unit)
    found = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    return found.get("ActiveState", ""), int(found.get("NRestarts") or 0)


def wait_until_ready(node: dict[str, Any], key: str, restart_error: str, has_failed: Callable[[], bool]) -> str:
    """Wait until the node is ready, unlocking a locked manager. Return an error message, or an empty string on success.

    ``restart_error`` is the error from the restart command, if any.
    """
    python, state, owner = node["python"], Path(node["state_dir"]), node["owner"]
    end = time.monotonic() + READY_TIMEOUT_S  # noqa: TID251 - this script can't import the swarmbus clock
    stage = ""
    while time.monotonic() < end and not has_failed():  # noqa: TID251 - this script can't import the swarmbus clock
        status = get_supervisor_status(python, state, owner)
        stage = status.get("state", stage)
        if status.get("pid") == node["pid"]:
            return f"the node was not restarted: {restart_error or 'it did not stop'}"
        if status and stage == "ready":
            return ""
        if status and stage == "locked":
            unlock_command = [python, *SUPERVISOR, "unlock", "--state-dir", str(state)]
            done = run_as_user(owner, *unlock_command, input=key + "\n")
            if done.returncode and get_supervisor_status(python, state, owner).get("state") == "locked":
                return (
                    "the node is locked; run `supervisor unlock` on its host and enter the unlock key: "
                    f"{get_last_error_line(done.stderr)}"
                )
        time.sleep(CHECK_INTERVAL_S)  # noqa: TID251 - polls another process
    return f"the node is not ready; its state is {stage or 'stopped'}"


if __name__ == "__main__":
    handle_stdin_request({"find": find_running_nodes, "upgrade": upgrade})
