"""Follows the guide to sharing a cluster with a team.

The setup has two fresh servers, an ACME server, a phone, and a CI system, each with its own address.
"""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.process.certificates.test_websites_with_https import AUTHORITY, configure_curl, follow
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.manual import Shell
from tests.support.nodes.timers import SHORT_CRASH_WATCH, write_timers
from tests.support.paths import ROOT
from tests.support.third_party import docker_engine
from tests.support.third_party.pebble import Pebble, pebble
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(300)]

GUIDE = ROOT / "docs" / "get-started" / "team-cluster.md"
ENGINE = """#!/bin/sh
# What Debian's docker.io starts where systemd does not.
case "$*" in *install*docker.io*) ;; *) exit 0 ;; esac
umount /usr/sbin/dockerd
mkdir -p /run/engine && cd /run/engine
echo '{}' > daemon.json
cat > containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
  address = "/run/engine/containerd.sock"
END
setsid containerd --config containerd.toml > containerd.log 2>&1 < /dev/null &
until test -S containerd.sock; do sleep 0.1; done
setsid dockerd --config-file /run/engine/daemon.json --containerd /run/engine/containerd.sock > dockerd.log 2>&1 < /dev/null &
until docker version > /dev/null 2>&1; do
    kill -0 $! || { tail -1 dockerd.log >&2; exit 1; }
    sleep 0.1
done
mkdir -p image/bin image/srv
cp "$(command -v busybox)" image/bin
ln -s busybox image/bin/httpd
echo 'Welcome to nginx!' > image/srv/index.html
tar -C image -c . | docker import --change 'CMD ["httpd", "-f", "-p", "80", "-h", "/srv"]' - nginx:1.27
"""


def test_shared_cluster_guide_commands_work(tmp_path: Path) -> None:
    if (
        reason := unavailable_reason()
        or MISSING
        or docker_engine.missing()
        or ("" if shutil.which("curl") else "needs curl")
    ):
        pytest.skip(reason)
    _write(tmp_path / "engine" / "apt-get", ENGINE)
    with ExitStack() as stack:
        cables = stack.enter_context(BridgedHosts(3))
        local_address, first = cables.address(0), cables.address(1)
        acme_server = stack.enter_context(
            pebble(tmp_path, host=local_address, resolve_to=first, wrapper=cables.wrapper(0))
        )
        servers = [stack.enter_context(_server(tmp_path, cables, number, acme_server)) for number in (1, 2)]
        configure_curl(tmp_path, cables, acme_server)
        _write(tmp_path / "config", "".join((server.directory / "config").read_text() for server in servers))
        _write(tmp_path / "bin" / "ssh", f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
        in_network(cables.namespace(0), lambda: _follow_guide(tmp_path, local_address, acme_server, servers))


def _follow_guide(directory: Path, local_address: str, acme_server: Pebble, servers: Sequence[SshMachine]) -> None:
    """Follow the guide with a test ACME server and a simulated phone, and then remove the services."""
    for server in servers:
        server.run("mount --bind /dev/null /usr/sbin/dockerd")  # A new server has no engine.
    with receive_notifications(local_address) as (address, received):
        replaced = {AUTHORITY: acme_server.directory, "https://ntfy.sh/": f"{address}/"}
        follow(GUIDE, directory, replaced, XDG_CONFIG_HOME=str(directory))
        ((path, _),) = received
        assert re.fullmatch(r"/site-[0-9a-f]{32}", path)
        assert path[1:] not in GUIDE.read_text(), "each reader needs their own topic"
    shell = Shell(directory, {"XDG_CONFIG_HOME": str(directory)})
    code, output = shell.run("swarmctl stack rm site")
    shell.close()
    assert code == 0, output
    for server in servers:
        wait_until(lambda server=server: not server.run("docker ps -aq"), "the host's containers are removed")


def _server(directory: Path, cables: BridgedHosts, number: int, acme_server: Pebble) -> SshMachine:
    """Return a fresh server with its own address. It keeps the host's cgroups for its engine."""
    return SshMachine(
        directory / f"m{number}",
        f"m{number}",
        directory / "engine",
        address=cables.address(number),
        wrapper=("nsenter", f"--net=/run/netns/{cables.namespace(number)}"),
        environment={
            **acme_server.environment,
            "PYTHONPATH": str(write_timers(directory / "timers", SHORT_CRASH_WATCH)),
        },
    )


@contextmanager
def receive_notifications(host: str) -> Iterator[tuple[str, list[tuple[str, bytes]]]]:
    """Yield the address that receives notifications, and the path and body of each."""
    received: list[tuple[str, bytes]] = []

    class NotificationHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append((self.path, self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer((host, 0), NotificationHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://{host}:{server.server_port}", received
        finally:
            server.shutdown()
            thread.join()


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)
