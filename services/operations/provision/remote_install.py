"""The script that ``swarmctl node add`` sends over ssh and runs on a new host, before anything is installed.

The script uses only the standard library and Python 3.7 syntax, so that an old Python gets a clear message instead of a
syntax error. Standard input has one line of JSON with the operation and its arguments, followed by the installation
archive. The response is one line of JSON after a prefix. A failure is one sentence on standard error.

Invariants: the join token never appears on a command line, and an installation is either complete or absent.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from swarmbus.kit.runtime.host.apparmor import install_profile
from swarmbus.operations.provision.remote_python import (
    find_site_packages,
    get_upload_dir,
    keep_python,
    list_missing_files,
    set_location,
)

INSTALL_DIR = "/opt/swarmbus"
STATE = "/var/lib/swarmbus"
SETTINGS = Path("/etc/default/swarmbus")
TOKEN = Path("/run/swarmbus-join.token")
UNIT = "swarmbus.service"
NODE_RECORD = Path(f"/etc/systemd/system/{UNIT}.d/swarmbus-node.conf")
"""The record that the unit has had a node, which the supervisor writes. The unit then never starts a new one."""
LEFT_MARKER = "left-cluster"
"""The file in the state directory that prevents systemd from creating a cluster after ``supervisor leave``."""
OPTIONS_FILE = "options.json"
"""The file in the state directory with the options that the node remembers."""
PROGRAMS = {
    "supervisor": ("swarmbus.cli.supervisor", "main"),
    "swarmctl": ("swarmbus.cli.swarmctl", "command"),
    "git-remote-swarmbus": ("swarmbus.features.applications.cli.remote_helper", "main"),
}
SUPERVISOR = ("-P", "-m", "swarmbus.cli.supervisor")
PROBE_ADDRESS = ("192.0.2.1", 9)
"""A documentation address (RFC 5737). Looking up the route to it sends no packets."""
READY_TIMEOUT_S = 120.0
CONNECT_TIMEOUT_S = 5.0
CHECK_INTERVAL_S = 0.3
PREFIX = "SWARMBUS_"
ERROR_PREFIX = "supervisor: "
RESPONSE_PREFIX = "swarmbus-response: "
PACKAGE_LOCK_TIMEOUT_S = 300.0
"""How long to wait for the package manager's lock. A new cloud host holds it for minutes while it updates itself."""
PACKAGE_LOCK_INTERVAL_S = 2.0
_PACKAGE_LOCKED = r"Could not get lock|locked by another process|System management is locked"
"""The messages of apt, dpkg, and zypper when another process has the lock. dnf waits for its lock."""
_COMPILED_IMPORTS = "import cryptography.x509, msgpack, msgspec, pydantic, zmq"
SANDBOX_CHECK = "import asyncio, msgspec; from swarmbus.cli.doctor.sandbox import check_sandbox_support as check;"
SANDBOX_CHECK += "found = msgspec.to_builtins(asyncio.run(check()));"
SANDBOX_CHECK += "'mend' in found and print(found['what'], found['mend'], sep=chr(10))"
"""Python code that prints what is wrong with sandboxes, and the fix. With a release that has no check, it fails silently.

It uses wire names, because they are the same in every release.
"""
_FIREWALL = "import asyncio; from swarmbus.kit.runtime.host.host_firewall import read_firewall_report as read;"
_FIREWALL += "print(*asyncio.run(read()), sep=chr(10))"


def handle_stdin_request(verbs: Mapping[str, Callable[[dict[str, Any]], dict[str, Any]]]) -> None:
    """Read one request from standard input and run it."""
    request = json.loads(sys.stdin.buffer.readline())
    try:
        response = verbs[request["verb"]](request)
    except (OSError, subprocess.SubprocessError, tarfile.TarError) as error:
        sys.exit(str(error))
    print(RESPONSE_PREFIX + json.dumps(response))


def is_root() -> bool:
    return os.geteuid() == 0


def install_dir() -> Path:
    """Return the installation directory: the path in the systemd unit for root, or one in the user's home directory."""
    return Path(INSTALL_DIR) if is_root() else Path.home() / ".local" / "share" / "swarmbus"


def sibling_path(home: Path, name: str) -> Path:
    return home.with_name(f"{home.name}.{name}")


def get_unit_file(home: Path) -> Path:
    return home / "lib" / "systemd" / "system" / UNIT


def get_link_dir() -> Path:
    return Path("/usr/local/bin") if is_root() else Path.home() / ".local" / "bin"


def get_settings_file() -> Path:
    """Return the file with the options that the node was installed with. For root, it is the unit's environment file."""
    return SETTINGS if is_root() else install_dir().with_suffix(".settings")


def read_settings() -> dict[str, str]:
    text = get_settings_file().read_text() if get_settings_file().exists() else ""
    found = re.findall(rf"""(?m)^\s*({PREFIX}\w+)\s*=\s*(["']?)(.*?)\2\s*$""", text)
    return {name: re.sub(r"\\(.)", r"\1", value) for name, _, value in found}


def write_settings(settings: dict[str, str]) -> None:
    """Set variables in the settings file, and drop the join options of a cluster that this host has left."""
    file, replaced = get_settings_file(), {*settings, PREFIX + "JOIN_ADDR", PREFIX + "JOIN_TOKEN_FILE"}
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(0o600)
    lines = [line for line in file.read_text().splitlines() if line.partition("=")[0].strip() not in replaced]
    lines += [f"{name}={quote_systemd_value(text)}" for name, text in settings.items()]
    file.write_text("\n".join([*lines, ""]))


def is_lasting_option(name: str) -> bool:
    """Return whether a variable is an option of the node that isn't a secret, and isn't meant for a single start."""
    return bool(re.fullmatch(rf"{PREFIX}(?!JOIN_TOKEN|UNLOCK_KEY$|FORCE_NEW_CLUSTER|RESET_OPTIONS)\w+", name))


def get_state_dir(settings: dict[str, str]) -> Path:
    """Return the state directory that the settings specify, or else the settings file, or else the default."""
    given = settings.get(PREFIX + "STATE_DIR") or read_settings().get(PREFIX + "STATE_DIR")
    return Path(given) if given else get_default_state_dir()


def get_default_state_dir() -> Path:
    return Path(STATE) if is_root() else Path.home() / ".local" / "state" / "swarmbus"


def has_systemd() -> bool:
    """Return whether systemd can run the node: it is installed and running, and this process is root."""
    return (
        is_root()
        and bool(shutil.which("systemctl"))
        and not run_and_get_error("systemctl", "show", "--property=Version")
    )


def inspect_host(request: dict[str, Any]) -> dict[str, Any]:
    """Report the state of the host without changing it."""
    settings = request["settings"]
    program = install_dir() / "bin" / "supervisor"
    state = get_state_dir(settings)
    is_node, installed = has_node_identity(state), run_and_get_output(str(program), "--version")
    is_recorded = is_root() and NODE_RECORD.exists()
    is_expected = is_recorded or (PREFIX + "STATE_DIR" in read_settings() and PREFIX + "STATE_DIR" not in settings)
    return {
        "system": describe_platform(sys.version_info[:2]),
        "is_python_suitable": is_python_suitable(),
        "sudo_error": "" if is_root() or not shutil.which("sudo") else run_and_get_error("sudo", "-n", "true"),
        "home": str(install_dir()),
        "installed": installed,
        "is_taken": not installed and install_dir().exists() and any(install_dir().iterdir()),
        "state_dir": str(state),
        "is_node": is_node,
        "is_state_missing": is_expected and not is_node and not (state / LEFT_MARKER).exists(),
        "node_record": str(NODE_RECORD) if is_recorded else "",
        "unreached": {
            address: why for address in request["managers"] for why in [probe_manager_connection(address)] if why
        },
        "lone_address": "" if has_default_route() else get_ssh_server_address(),
        "ports_taken": [] if is_node else find_ports_in_use(settings.get(PREFIX + "LISTEN_REMOTE_API", "0.0.0.0:4242")),
    }


def is_python_suitable() -> bool:
    """Return whether this Python is a complete, final release and, for root's node, isn't part of a user's installation."""
    base = Path(sys.base_prefix)
    is_users = is_root() and "/.local/share/swarmbus" in str(base) and base.stat().st_uid != 0
    return sys.version_info.releaselevel == "final" and not is_users and not list_missing_files(base)


def describe_platform(python: Sequence[int]) -> list[Any]:
    """Return the fields of ``install_archive.TargetPlatform`` for this host."""
    libc, version = platform.libc_ver()
    return [python, platform.machine(), libc, [int(each) for each in re.findall(r"\d+", version)[:2]]]


def has_default_route() -> bool:
    """Return whether this host has a route to external networks, which a node uses to detect its own address."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(PROBE_ADDRESS)
        except OSError:
            return False
        return True


def get_ssh_server_address() -> str:
    """Return this host's address on the ssh connection. ``SSH_CONNECTION`` is an argument, because sudo clears it."""
    fields = sys.argv[-1].split()
    return fields[2] if len(fields) > 2 else ""


def has_node_identity(state: Path) -> bool:
    """Return whether a state directory belongs to a node that has joined a cluster."""
    return (state / "certificates" / "swarm-node.crt").exists()


def probe_manager_connection(address: str) -> str:
    """Return the error from connecting to a manager, or an empty string if the connection succeeds."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return error.strerror or str(error) or "no response"
    return ""


def find_ports_in_use(address: str) -> list[int]:
    """Return the remote API ports that are already in use."""
    host, _, port = address.rpartition(":")
    taken = []
    for number in range(int(port), int(port) + 3):
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host.strip("[]"), number))
            except OSError:
                taken.append(number)
    return taken


def run_package_command(*command: str) -> subprocess.CompletedProcess[str]:
    """Run a package manager, and retry while another process holds its lock.

    apt's own ``DPkg::Lock::Timeout`` isn't enough, because it doesn't apply to the lock of ``apt-get update``.
    """
    # Suspend needrestart, which on Ubuntu would restart the host's other services without a prompt.
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1", "LC_ALL": "C"}
    retries = int(PACKAGE_LOCK_TIMEOUT_S / PACKAGE_LOCK_INTERVAL_S)
    while True:
        done = run_command(*command, env=environment, stdin=subprocess.DEVNULL)
        if not done.returncode or not retries or not re.search(_PACKAGE_LOCKED, done.stderr + done.stdout):
            return done
        retries -= 1
        time.sleep(PACKAGE_LOCK_INTERVAL_S)  # noqa: TID251 - polls another process


def set_up_sandbox(request: dict[str, Any]) -> dict[str, Any]:
    """Install the AppArmor profile if the host needs it, and report the sandbox probe and the host's firewall."""
    profile = install_sandbox_profile()
    problem = run_and_get_output(str(install_dir() / "bin" / "python3"), "-P", "-c", SANDBOX_CHECK)
    return {"profile": profile, "problem": problem, "firewall": read_firewall_report()}


def install_sandbox_profile() -> str:
    """Return a line for the user, if any. A failure is a warning, because the node also runs without sandboxes."""
    try:
        return install_profile()
    except OSError as error:
        return f"warning: cannot install the AppArmor profile for sandboxes: {error}"


def read_firewall_report() -> list[str]:
    """Return the host's firewall report, which is empty if the installed release has none."""
    return run_and_get_output(str(install_dir() / "bin" / "python3"), "-P", "-c", _FIREWALL).splitlines()


def install(request: dict[str, Any]) -> dict[str, Any]:
    """Install the archive. The installation directory must be missing or empty."""
    final = install_dir()
    with stage_installation(final, create_virtualenv) as (staging, warning):
        os.replace(str(staging), str(final))
    link_executables(final / "bin")
    remove_upload(final)
    notes = [f"warning: {warning}"] if warning else []
    old, broken = sibling_path(final, "old"), sibling_path(final, "broken")
    if old.is_dir():
        # A later upgrade must not roll back to what a killed one left. It may have the only copy of a user's files.
        shutil.rmtree(str(broken), ignore_errors=True)
        os.replace(str(old), str(broken))
        notes.append(f"moved the earlier installation {old} to {broken}, which you can delete")
    return {"notes": notes}


def remove_upload(home: Path) -> None:
    """Remove an uploaded Python, unless the installation has no copy of it. It may be running this script."""
    upload = get_upload_dir(home)
    if upload.resolve() not in (home / "bin" / "python3").resolve().parents:
        shutil.rmtree(str(upload), ignore_errors=True)


def create_virtualenv(staging: Path) -> None:
    # Without -I, Python imports from the working directory, which another user may control.
    subprocess.run([sys.executable, "-I", "-m", "venv", "--without-pip", str(staging)], check=True, capture_output=True)
    write_missing_programs(staging, install_dir())


def write_missing_programs(staging: Path, final: Path) -> None:
    for name, (module, entry_point) in PROGRAMS.items():
        program = staging / "bin" / name
        if not program.exists():
            program.write_text(f"#!{final}/bin/python3\nfrom {module} import {entry_point}\n\n{entry_point}()\n")
            program.chmod(0o755)


def find_startup_error(home: Path) -> str:
    python = str(home / "bin" / "python3")
    why = run_and_get_error(python, *SUPERVISOR, "--version")
    return why or run_and_get_error(python, "-P", "-c", _COMPILED_IMPORTS)


@contextmanager
def stage_installation(final: Path, prepare: Callable[[Path], object]) -> Iterator[tuple[Path, str]]:
    """Install the archive in a staging directory, which ``prepare`` creates, and verify that it runs.

    Yield that directory, which the caller moves to ``final``, and a warning or an empty string.
    """
    staging = sibling_path(final, "new")
    shutil.rmtree(str(staging), ignore_errors=True)
    umask = os.umask(0o022)  # Tasks run the installation's programs as other users.
    try:
        prepare(staging)
        extract_archive(staging)
        warning = keep_python(staging)
        set_location(staging, staging)
        why = find_startup_error(staging)
        if why:
            sys.exit(f"the uploaded swarmbus does not run on the host: {why}")
        paths = ("-s", str(staging), "-p", str(final), str(find_site_packages(staging) / "swarmbus"))
        run_command(str(staging / "bin" / "python3"), "-I", "-m", "compileall", "-q", *paths)
        set_location(staging, final)
        yield staging, warning
    finally:
        os.umask(umask)
        shutil.rmtree(str(staging), ignore_errors=True)
    # Apply SELinux's labels for the final paths, because new files only inherit the label of their directory.
    run_and_get_output("restorecon", "-R", "-i", str(final))


def link_executables(programs: Path) -> None:
    """Create symlinks to the executables in a PATH directory, unless those names are already taken."""
    bin_dir = get_link_dir()
    for name in PROGRAMS:
        with suppress(OSError):  # Skip the link if its name is already taken or the directory isn't writable.
            bin_dir.mkdir(parents=True, exist_ok=True)
            link = bin_dir / name
            if link.is_symlink() and not link.exists():
                link.unlink()  # Remove a dangling link that points to a deleted installation.
            link.symlink_to(programs / name)


def extract_archive(staging: Path) -> None:
    """Extract the archive into a virtual environment, replacing other versions of its packages."""
    packages, replaced = find_site_packages(staging), set()
    with tarfile.open(fileobj=sys.stdin.buffer, mode="r|gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        for member in archive:
            name = member.name.partition("/")[0]
            if name not in replaced:
                replaced.add(name)
                remove_package(packages, name)
            # The archive is trusted, because it comes from the cluster's administrator.
            archive.extract(member, str(packages))
    unit = get_unit_file(staging)
    unit.parent.mkdir(parents=True, exist_ok=True)
    os.replace(str(packages / UNIT), str(unit))


def remove_package(packages: Path, name: str) -> None:
    """Remove any installed version of a package directory or of its ``.dist-info``."""
    for path in list(packages.iterdir()):
        is_dist_info = path.suffix == Path(name).suffix == ".dist-info"
        if path.name == name or (is_dist_info and parse_package_name(path.name) == parse_package_name(name)):
            shutil.rmtree(str(path)) if path.is_dir() else path.unlink()


def parse_package_name(name: str) -> str:
    """Return the normalized package name of a ``.dist-info`` directory, without the version."""
    return re.sub(r"[-_.]+", "-", name.partition("-")[0]).lower()


def start_node(request: dict[str, Any]) -> dict[str, Any]:
    """Start the node, with systemd if available, and return when the node is ready."""
    settings = request["settings"]
    state = get_state_dir(settings)
    settings[PREFIX + "STATE_DIR"] = str(state)
    program = str(install_dir() / "bin" / "supervisor")
    by, stage = "", get_node_status(program, state).get("state")
    is_saved = get_settings_file().exists() and get_state_dir({}).resolve() == state.resolve()
    has_lost_options = not stage and has_node_identity(state) and not is_saved
    remembered = read_remembered_options(state) if has_lost_options else None
    if remembered is not None:
        has_lost_options = False
        settings = {**remembered, **settings}
    if stage != "ready":
        by = "systemd" if has_systemd() else "itself"
        launch = start_with_systemd if by == "systemd" else start_detached
        launch(program, state, settings, request["token"])
    status = get_node_status(program, state)
    return {
        "by": by,
        "has_lost_options": has_lost_options,
        "is_locked": status.get("state") == "locked",
        "options": settings if by == "itself" else {},
        "node_id": status.get("node_id", ""),
        "role": status.get("role", ""),
        "state_dir": str(state),
        "control": "" if is_root() else str(state / "control.sock"),
    }


def read_remembered_options(state: Path) -> dict[str, str] | None:
    """Return a node's stored options as variables, or None if it has none that only this user or root can change."""
    file = state / OPTIONS_FILE
    if not file.exists():
        return None
    if any(each.st_uid not in (0, os.geteuid()) or each.st_mode & 0o022 for each in (state.stat(), file.lstat())):
        return None
    stored = json.loads(file.read_text())
    variables = {PREFIX + name.upper(): text for name, text in {**stored["host_file"], **stored["options"]}.items()}
    return {name: text for name, text in variables.items() if is_lasting_option(name)}


def is_other_node_configured(state: Path) -> bool:
    return get_state_dir({}).resolve() != state.resolve() and has_node_identity(get_state_dir({}))


def start_detached(program: str, state: Path, settings: dict[str, str], token: str) -> None:
    """Start the node in the background. Its saved options are added to ``settings``, which are saved in turn."""
    owns_file = not is_other_node_configured(state)
    for name, text in read_settings().items() if owns_file else ():
        if is_lasting_option(name) and (name != PREFIX + "JOIN_ADDR" or has_node_identity(state)):
            settings.setdefault(name, text)
    variables = {**os.environ, **settings, **({PREFIX + "JOIN_TOKEN_FILE": "-"} if token else {})}
    state.parent.mkdir(parents=True, exist_ok=True)
    file = get_settings_file()
    before = file.read_text() if file.exists() else None
    if owns_file:
        # Write the file first, so that the node doesn't remember its options after the user deletes them from it.
        with suppress(OSError):  # The node runs anyway, and remembers the options itself.
            write_settings(settings)
    why = run_and_get_error(program, "up", "--detach", env=variables, input=token + "\n")
    if why:
        with suppress(OSError):  # The file wasn't written either.
            file.unlink() if before is None else file.write_text(before)
        sys.exit(why)


def quote_systemd_value(text: str) -> str:
    """Quote a value for a systemd environment file (systemd.exec(5), EnvironmentFile)."""
    return '"' + re.sub(r'(["\\`$])', r"\\\1", text) + '"'


def start_with_systemd(program: str, state: Path, settings: dict[str, str], token: str) -> None:
    """Enable and start the node's systemd unit. If a new node doesn't become ready, undo the changes."""
    before = SETTINGS.read_text() if SETTINGS.exists() else None
    is_new = not has_node_identity(state)
    if not is_new and is_other_node_configured(state):
        sys.exit(f"{UNIT} runs the node in {get_state_dir({})}: start the node in {state} the same way as before")
    if token:
        settings[PREFIX + "JOIN_TOKEN_FILE"] = str(TOKEN)
        TOKEN.unlink() if TOKEN.exists() else None
        with open(os.open(str(TOKEN), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(token + "\n")
    # The unit starts a new node only without these files. They are restored if that fails.
    guards = {path: path.read_bytes() for path in (state / LEFT_MARKER, NODE_RECORD) if is_new and path.exists()}
    for path in guards:
        path.unlink()
    # With another state directory in its settings, the unit would create a new cluster.
    if is_new or before is None or get_state_dir({}).resolve() != state.resolve():
        write_settings(settings)
    try:
        started_at = f"@{int(time.time())}"  # noqa: TID251 - the swarmbus clock isn't installed yet
        why = enable_unit("--now") or wait_ready(program, state)
        why = why and (find_last_exit_reason(started_at) or why)
        if why and is_new:
            run_command("systemctl", "disable", "--now", UNIT)
            SETTINGS.unlink() if before is None else SETTINGS.write_text(before)
            for path, content in guards.items():
                path.write_bytes(content)
        if why:
            sys.exit(why)
    finally:
        TOKEN.unlink() if TOKEN.exists() else None


def enable_unit(*options: str) -> str:
    """Enable the unit, with the installation's file if systemd has none. Return an error message or an empty string."""
    run_command("systemctl", "daemon-reload")
    unit = str(get_unit_file(install_dir())) if run_and_get_error("systemctl", "cat", UNIT) else UNIT
    return run_and_get_error("systemctl", "enable", *options, unit)


def wait_ready(program: str, state: Path) -> str:
    """Wait until the node is ready or locked. Return an error message on failure, or an empty string on success."""
    end = time.monotonic() + READY_TIMEOUT_S  # noqa: TID251 - the swarmbus clock isn't installed yet
    while time.monotonic() < end:  # noqa: TID251 - the swarmbus clock isn't installed yet
        if get_node_status(program, state).get("state") in ("ready", "locked"):
            return ""
        if not run_and_get_error("systemctl", "is-failed", "--quiet", UNIT):
            break
        time.sleep(CHECK_INTERVAL_S)  # noqa: TID251 - polls another process
    return f"the node is not ready: run `journalctl -u {UNIT}` on the host for details"


def find_last_exit_reason(moment: str, unit: str = UNIT) -> str:
    """Return the last exit reason that the node logged since ``moment``, or an empty string if there is none."""
    log = run_and_get_output("journalctl", "--unit", unit, "--since", moment, "--output", "cat")
    reasons = [line[len(ERROR_PREFIX) :] for line in log.splitlines() if line.startswith(ERROR_PREFIX)]
    return reasons[-1] if reasons else ""


def get_node_status(program: str, state: Path) -> dict[str, Any]:
    """Return the node's status, or an empty dict if no node is running."""
    status: dict[str, Any] = json.loads(
        run_and_get_output(program, "status", "--json", "--state-dir", str(state)) or "{}"
    )
    return status


def run_command(*command: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False, **options)


def run_and_get_error(*command: str, **options: Any) -> str:
    """Run a command and return its last error line, or an empty string if it succeeds."""
    done = run_command(*command, **options)
    return get_last_error_line(done.stderr) if done.returncode else ""


def run_and_get_output(*command: str) -> str:
    """Return a command's output, or an empty string if the command fails."""
    try:
        done = run_command(*command)
    except OSError:
        return ""
    return "" if done.returncode else done.stdout.strip()


def get_last_error_line(text: str) -> str:
    lines = [line for line in text.splitlines() if line.strip()] or ["no error message"]
    return lines[-1][len(ERROR_PREFIX) :] if lines[-1].startswith(ERROR_PREFIX) else lines[-1]


if __name__ == "__main__":
    handle_stdin_request(
        {
            "check": inspect_host,
            "sandbox": set_up_sandbox,
            "install": install,
            "start": start_node,
        }
    )
