"""Breaks a real cluster, and runs the commands that ``swarmctl why`` suggests."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

import pytest

from tests.support.hosts.ports import free_port
from tests.support.nodes.remedies import list_suggested_commands, run_on_terminal
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.third_party.servers import fetch_text, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

HOST = "127.0.0.1"
NATIVE = ("--driver", "process", "--isolation", "none")
FAILING_SERVER = """
import http.server, os
http.server.HTTPServer(("", int(os.environ["PORT"])), http.server.BaseHTTPRequestHandler).serve_forever()
"""
"""Responds to every request with status 501."""


def wait_for_issue(node: SwarmNode, text: str) -> str:
    """Wait until an issue has this text, and return the output of ``why --json``."""
    with node.client() as client:
        wait_until(lambda: any(text in each.text for each in client.issues.list()), f"an issue has {text!r}")
    return node.swarmctl("why", "--json")


def run_suggestion(node: SwarmNode, output: str, start: str) -> str:
    """Run the first suggested command that has this prefix, and confirm any prompt."""
    command = next(each for each in map(shlex.join, list_suggested_commands(output)) if each.startswith(start))
    return run_on_terminal(node, f"swarmctl {command}", "y")


def test_http_5xx_responses_are_reported_as_issues_for_both_http_and_tcp_ports(tmp_path: Path) -> None:
    ports = {"site": free_port(), "api": free_port()}
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        for name, options in (("site", ",http"), ("api", "")):
            publish = ("--publish", f"published={ports[name]},target=80{options}")
            command = ("--", sys.executable, "-c", FAILING_SERVER)
            node.swarmctl("service", "create", "--name", name, "--detach", *NATIVE, *publish, *command)
        with node.client() as client:

            def are_both_reported() -> bool:
                for port in ports.values():
                    fetch_text(f"http://{HOST}:{port}/")
                return {each.name for each in client.issues.list() if "5xx" in each.text} == set(ports)

            wait_until(are_both_reported, "both services are reported")
        assert "code 501" in run_suggestion(node, node.swarmctl("why", "--json", "api"), "logs")


@pytest.mark.system
def test_manager_failure_triggers_one_alert_and_suggested_commands_repair_cluster(tmp_path: Path) -> None:
    address = f"{HOST}:{free_port()}"
    options = ("--config", "/dev/null", "--listen-http", address, "--visitor-request-limit-exempt-hosts", HOST)

    def list_alerts() -> list[dict[str, str]]:
        return [json.loads(line) for line in (fetch_text(f"http://{address}/ops/json?poll=1") or "").splitlines()]

    with running(tmp_path, "ntfy", "serve", *options), Swarm(tmp_path) as swarm:
        first = swarm.start("m1")
        assert first.swarmctl("why") == "no issues\n"
        node = swarm.join("m2", role="manager")
        swarm.join("m3", role="manager")
        swarm.join("w1")
        mount = ("--mount", "type=volume,source=data,target=/data", "--constraint", "node.hostname==m1")
        node.swarmctl("service", "create", "--name", "db", *NATIVE, *mount, "--", "sleep", "9999")
        node.swarmctl("service", "update", "--constraint-rm", "node.hostname==m1", "db")
        node.swarmctl("volume", "backup", "data", "--to", f"m2:{tmp_path}/backups", "--before", "false", "--detach")
        wait_for_issue(node, "the last backup of data failed: before")
        node.swarmctl("volume", "backup", "data", "--before", "true")
        node.swarmctl("node", "drain", "--force", "m1")
        run_suggestion(node, wait_for_issue(node, "is drained"), "volume mv")
        node.swarmctl("node", "activate", "m1")
        node.swarmctl("volume", "mv", "--force", "data", "m1")
        node.swarmctl("alert", "create", "ops", "--to", f"http://{address}/ops", "--format", "ntfy")
        wait_until(lambda: node.swarmctl("why") == "no issues\n", "the earlier issues are resolved")

        first.kill()
        wait_until(list_alerts, "the alert has arrived", timeout_s=150)
        output = node.swarmctl("why")
        for text in (output, "{title}\n{message}".format(**list_alerts()[0])):
            assert text.startswith("node m1 is down")
            assert "as a result: db.1 waits for node m1" in text
            assert "as a result: one more manager failure loses the quorum" in text
        assert len(list_alerts()) == 1
        output = node.swarmctl("why", "--json")
        run_suggestion(node, output, "volume restore")
        run_suggestion(node, output, "node rm")
        run_suggestion(node, wait_for_issue(node, "has 2 managers"), "node promote")
        wait_until(lambda: node.swarmctl("why") == "no issues\n", "the cluster is repaired")
