"""Tests creating and restoring a cluster backup with swarmctl on real nodes."""

from __future__ import annotations

import base64
import gzip
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from swarmbus.kit.model.security.stored_logins import encode_auth
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(120)]
SERVER = (
    "import http.server, os, sys\n"
    "class H(http.server.BaseHTTPRequestHandler):\n"
    "    def do_GET(self):\n"
    "        self.send_response(200); self.end_headers(); self.wfile.write(open(os.environ['SWARMBUS_SECRETS_DIR'] + '/key', 'rb').read())\n"
    "http.server.HTTPServer(('127.0.0.1', int(sys.argv[1])), H).serve_forever()\n"
)


def swarmctl(node: SwarmNode, *args: str) -> str:
    done = run_swarmctl("--socket", node.control_socket, *args)
    assert done.returncode == 0, done.stderr
    return done.stdout


def fetch(port: str) -> bytes:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}", timeout=2) as reply:
            body: bytes = reply.read()
    except urllib.error.URLError, OSError:
        return b""
    return body


def test_restored_backup_runs_services_in_new_cluster(tmp_path: Path) -> None:
    file, data, trace = tmp_path / "swarm.backup", tmp_path / "secret", tmp_path / "runs"
    data.write_text("hush hush")
    text_file = tmp_path / "words"
    text_file.write_text("correct horse\n")
    passphrase = ("--passphrase-file", str(text_file))
    port = free_remote_api().rpartition(":")[2]
    with Swarm(tmp_path / "a") as swarm:
        first = swarm.start("n1")
        swarmctl(first, "secret", "create", "key", str(data))
        web = ("python3", "-c", SERVER, "{{.Task.Port}}")
        service = ("--name", "web", "--secret", "key", "--publish", f"{port}:80", "--driver", "process", "--", *web)
        swarmctl(first, "service", "create", *service)
        once = ("python3", "-c", f"open({str(trace)!r}, 'a').write('ran')")
        job = ("--name", "once", "--mode", "replicated-job", "--restart-condition", "none", "--driver", "process")
        job = (*job, "--isolation", "none")  # the job writes a marker file on the node
        swarmctl(first, "service", "create", *job, "--", *once)
        wait_until(lambda: fetch(port) == b"hush hush", "the service responds")
        wait_until(trace.exists, "the job ran")
        wait_until(lambda: "Complete" in swarmctl(first, "service", "ps", "once"), "the job is reported as complete")
        swarmctl(first, "node", "update", "--label-add", "disk=ssd", "n1")
        swarmctl(first, "backup", "create", *passphrase, str(file))
    assert "backup is valid" in run_swarmctl("backup", "verify", *passphrase, str(file)).stdout
    with Swarm(tmp_path / "b") as swarm:
        fresh = swarm.start("n1")
        assert "restored" in swarmctl(fresh, "backup", "restore", *passphrase, str(file))
        wait_until(lambda: fetch(port) == b"hush hush", "the service responds in the new cluster")
        assert "disk=ssd" in swarmctl(fresh, "node", "inspect", "n1")
        assert "Complete" in swarmctl(fresh, "service", "ps", "once")
        assert trace.read_text() == "ran", "the job ran again"


def test_registry_login_survives_restore_and_is_never_shown(tmp_path: Path) -> None:
    file, bundle, passphrase = tmp_path / "backup", tmp_path / "bundle.tar.gz", tmp_path / "passphrase"
    passphrase.write_text("correct horse battery staple\n")
    password = "never-show-this-password"
    stored = encode_auth("reg.example", {"username": "ann", "password": password})
    with Swarm(tmp_path / "a") as swarm:
        first = swarm.start("n1", "--engine-addr", f"unix://{tmp_path}/absent.sock")
        assert "unchecked" in swarmctl(
            first, "registry", "login", "-u", "ann", "-p", password, "--stack", "shop", "reg.example"
        )
        (secret,) = swarmctl(first, "secret", "ls", "-q").split()
        swarmctl(first, "backup", "create", "--passphrase-file", str(passphrase), str(file))
        swarmctl(first, "support-bundle", str(bundle))
        commands = (("registry", "ls", "--json"), ("secret", "inspect", secret), ("history", secret))
        output = "".join((*(swarmctl(first, *each) for each in commands), *first.lines))
    output += gzip.decompress(bundle.read_bytes()).decode(errors="replace")
    assert not [each for each in (password, stored, base64.b64encode(stored.encode()).decode()) if each in output]
    with Swarm(tmp_path / "b") as swarm:
        fresh = swarm.start("n1")
        swarmctl(fresh, "backup", "restore", "--passphrase-file", str(passphrase), str(file))
        with fresh.client() as client:  # The username is read from the secret's data.
            assert [(x.registry, x.stack, x.username) for x in client.registries.list()] == [
                ("reg.example", "shop", "ann")
            ]
