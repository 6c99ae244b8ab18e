"""Tests ``swarmctl node add`` and ``init``, which provision bare hosts over a real ssh connection."""

from __future__ import annotations

import fcntl
import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.operations.provision.add_node import NodeStartResult
from swarmbus.operations.provision.install_archive import SOURCE, build_archive
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.provision.remote_install import run_package_command
from swarmbus.operations.provision.system_packages import install_packages, set_up_engine
from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.swarm import SWARMCTL, Swarm, clean_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.skipif(MISSING != "", reason=MISSING)]
needs_sudo = pytest.mark.skipif(shutil.which("sudo") is None, reason="needs Debian's sudo")
TOKEN = "SWMTKN-1-of-this-test"
PROGRAMS = {
    "apt-get": """#!/bin/sh
echo "apt-get $@" >> /run/asked
test ! -e /run/no-mirror || { echo no mirror answers >&2; exit 1; }
""",
    "systemctl": """#!/bin/sh
echo "$@" >> /run/asked
case $1 in
cat) exit 1 ;;
show) cat /run/version 2>/dev/null || true ;;
is-failed) test -e /run/fails ;;
enable) test "$3" = docker || test -e /run/fails || { . /etc/default/swarmbus && cp "$SWARMBUS_JOIN_TOKEN_FILE" /run/started; } ;;
esac
""",
    "journalctl": "#!/bin/sh\necho 'supervisor: the token lets nobody in'\necho 'swarmbus.service: Failed'\n",
    "supervisor": """#!/bin/sh
test -e /run/started && echo '{"state": "ready", "node_id": "n7"}'
""",
}
"""Fake executables: a systemd that starts the node once the token exists, and a node that is ready from then on."""


@pytest.mark.timeout(600)  # all of swarmbus is uploaded to the host first
def test_node_add_provisions_bare_host_idempotently(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, SshMachine(tmp_path / "m2", "m2") as machine:
        first = swarm.node("n1").start(wait=False)
        first.wait_ready(200)
        environment = {
            **clean_environment(),
            "PATH": f"{machine.bin}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(tmp_path),
        }

        def add(address: str) -> subprocess.CompletedProcess[str]:
            options = ("--hostname", "m2", "--listen-remote-api", address)
            args = (*SWARMCTL, "-s", first.control_socket, "node", "add", "m2", "--", *options)
            return subprocess.run(args, env=environment, capture_output=True, text=True, check=False)

        taken = add(first.remote_api)
        assert taken.returncode == CommandExitCode.FAILED
        assert f"ports already in use on the host: {first.remote_api.rpartition(':')[2]}" in taken.stderr
        assert machine.run("ls /opt /var/lib") == "/opt:\n\n/var/lib:\n", "nothing may be installed"
        machine.run("ln -s /opt/gone/bin/swarmctl /usr/local/bin/swarmctl")
        address = free_remote_api()
        done = add(address)
        assert done.returncode == CommandExitCode.OK, done.stderr
        assert "m2 joined the cluster as a worker and is ready" in done.stderr
        assert f"SWARMBUS_LISTEN_REMOTE_API={address} /opt/swarmbus/bin/supervisor up --detach" in done.stderr
        assert done.stdout.strip() in first.swarmctl("node", "ls", "-q").split()
        assert machine.run("cd / && /usr/local/bin/swarmctl --help").startswith("usage: swarmctl")
        again = add(address)
        assert (again.returncode, again.stdout) == (CommandExitCode.OK, done.stdout), again.stderr
        assert "warning" not in done.stderr
        assert "SWMTKN" not in machine.run("cat /proc/[0-9]*/cmdline | tr '\\0' ' '")


@pytest.mark.timeout(600)  # all of swarmbus is uploaded to the host first
@pytest.mark.parametrize("user", ["root", pytest.param("ana", marks=needs_sudo), "bob"])
def test_init_bootstraps_cluster_on_bare_host_and_adds_context(tmp_path: Path, user: str) -> None:
    with SshMachine(tmp_path / "m1", "m1", user=user) as machine:
        environment = {
            **clean_environment(),
            "PATH": f"{machine.bin}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(tmp_path),
        }

        def swarmctl(*args: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run((*SWARMCTL, *args), env=environment, capture_output=True, text=True, check=False)

        options = ("--hostname", "m1", "--listen-remote-api", free_remote_api())
        done = swarmctl("init", "m1", "--name", "home", "--", *options)
        assert done.returncode == CommandExitCode.OK, done.stderr
        assert "m1 is running a cluster, and the current context is now home" in done.stderr
        assert "app domain add" in done.stderr
        assert ("the node will run without root" in done.stderr) == (user == "bob" and bool(shutil.which("sudo")))
        listed = swarmctl("node", "ls", "-q")
        assert listed.stdout == done.stdout, listed.stderr
        again = swarmctl("init", "m1", "--name", "home")
        assert (again.returncode, again.stdout) == (CommandExitCode.OK, done.stdout), again.stderr
        assert machine.count_logins() == 3, "each command logs in once, because firewalls limit connections"
        other = swarmctl("init", "m2", "--name", "home")
        assert other.returncode == CommandExitCode.USAGE
        assert "context home already refers to another cluster, at ssh://m1" in other.stderr


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshMachine]:
    """Yield a systemd host that has swarmbus installed but no node."""
    programs = tmp_path / "programs"
    programs.mkdir()
    for name, text in PROGRAMS.items():
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    with SshMachine(tmp_path / "m3", "m3", programs) as machine:
        machine.run(f"mkdir -p /opt/swarmbus/bin && cp {programs}/supervisor /opt/swarmbus/bin/")
        monkeypatch.setenv("PATH", str(machine.bin), prepend=":")
        yield machine


def start() -> NodeStartResult:
    return RemoteHost("m3").run_step(
        "start", NodeStartResult, settings={"SWARMBUS_JOIN_ADDR": "10.0.0.5:4242"}, token=TOKEN
    )


def test_systemd_runs_node_and_join_token_is_removed_after_join(installed: SshMachine) -> None:
    assert start() == NodeStartResult(by="systemd", node_id="n7", state_dir="/var/lib/swarmbus")
    assert installed.run("cat /run/started").strip() == TOKEN
    assert "enable --now /opt/swarmbus/lib/systemd/system/swarmbus.service" in installed.run("cat /run/asked")
    assert 'SWARMBUS_JOIN_ADDR="10.0.0.5:4242"' in installed.run("cat /etc/default/swarmbus")
    assert TOKEN not in installed.run("rm /run/started; cat /etc/default/swarmbus; cat /run/* 2>/dev/null || true")


@pytest.mark.skipif(not Path("/etc/systemd/system").is_dir(), reason="needs a directory to mount over")
def test_new_node_gets_no_systemd_drop_in(installed: SshMachine) -> None:
    installed.run("echo Version=259.5-0ubuntu3 > /run/version")
    start()
    assert not installed.run("cat /etc/systemd/system/swarmbus.service.d/* 2>/dev/null || true")


def test_failed_node_start_reports_reason_and_disables_systemd_unit(installed: SshMachine) -> None:
    installed.run("touch /run/fails; echo SWARMBUS_LOG_LEVEL=debug > /etc/default/swarmbus")
    with pytest.raises(FailedPrecondition, match="m3: the token lets nobody in"):
        start()
    assert "disable --now swarmbus.service" in installed.run("cat /run/asked")
    assert installed.run("cat /etc/default/swarmbus") == "SWARMBUS_LOG_LEVEL=debug\n"
    assert TOKEN not in installed.run("cat /run/* 2>/dev/null || true")


def test_engine_is_installed_and_enabled_when_missing(installed: SshMachine) -> None:
    installed.run("for file in $(command -v dockerd); do mount --bind /dev/null $file; done")
    lines: list[str] = []
    set_up_engine(RemoteHost("m3"), lines.append)
    assert lines[0] == "installed the container engine docker.io"
    steps = installed.run("cat /run/asked").splitlines()
    assert [step for step in steps if not step.startswith(("show", "cat"))] == [
        "apt-get update",
        "apt-get install -y --no-remove --install-recommends docker.io",
        "enable --now docker",
    ]


def test_missing_packages_are_reported_with_effect_and_command(installed: SshMachine) -> None:
    lines: list[str] = []
    install_packages(RemoteHost("m3"), lines.append)
    assert not lines
    installed.run("mount --bind /dev/null $(command -v nft); touch /run/no-mirror")
    install_packages(RemoteHost("m3"), lines.append)
    assert lines[0].startswith("warning: cannot install nftables: `apt-get update`: no mirror answers")
    assert "ports of native processes are open" in lines[1]
    assert "run `apt-get update && apt-get install -y --no-remove nftables` as root" in lines[2]


@pytest.mark.parametrize(
    ("lock", "command"),
    [("lists/lock", "update"), ("dpkg/lock-frontend", "install -y bubblewrap")],
)
def test_package_installation_waits_for_lock(tmp_path: Path, lock: str, command: str) -> None:
    """Runs the real apt-get with a private, empty state. It logs each exit, so that the test can release the lock."""
    for name in ("lists/partial", "dpkg", "archives/partial"):
        (tmp_path / name).mkdir(parents=True)
    status = "Package: bubblewrap\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n"
    (tmp_path / "dpkg/status").write_text(status)
    paths = {"Etc": ".", "Cache": ".", "Log": ".", "State": ".", "State::status": "dpkg/status"}
    (tmp_path / "config").write_text("".join(f'Dir::{key} "{tmp_path / path}";\n' for key, path in paths.items()))
    script = f"APT_CONFIG={tmp_path}/config apt-get {command}; code=$?; echo $code >> {tmp_path}/codes; exit $code"
    with ThreadPoolExecutor() as pool, (tmp_path / lock).open("w") as held:
        fcntl.lockf(held, fcntl.LOCK_EX)
        result = pool.submit(run_package_command, "sh", "-c", script)
        wait_until((tmp_path / "codes").exists, "apt-get has tried to get the lock")
    assert result.result().returncode == 0, result.result().stderr
    assert (tmp_path / "codes").read_text().split()[0] == "100"


def test_unreachable_ssh_host_is_named_in_error(installed: SshMachine) -> None:
    with pytest.raises(Unavailable, match=r"cannot connect to \S*nobody\.invalid"):
        RemoteHost("nobody.invalid").run_step("start", NodeStartResult, settings={}, token="")


def test_install_archive_has_bytecode_that_stays_valid_after_extraction() -> None:
    source = SOURCE / "kit" / "errors.py"
    cache = Path(cache_from_source(str(source)))
    if not cache.exists():
        pytest.skip("swarmbus isn't compiled here")
    with tarfile.open(fileobj=io.BytesIO(build_archive())) as archive:
        names = archive.getnames()
        assert {(each.uid, each.uname, each.mode & 0o022) for each in archive} == {(0, "", 0)}
        assert archive.getmember("swarmbus/kit/errors.py").mtime == int(source.stat().st_mtime)
    assert f"swarmbus/kit/__pycache__/{cache.name}" in names
    assert len(names) == len(set(names))
