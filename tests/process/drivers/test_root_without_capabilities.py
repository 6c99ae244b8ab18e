"""Tests a node that runs as root without any capabilities, as in a container with ``--cap-drop ALL``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.nodes.swarm import Swarm
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(120),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root to drop privileges"),
]
DROP_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")


def test_native_processes_run_as_node_user_when_node_lacks_root_capabilities(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.wrapper = DROP_CAPABILITIES
        node.environment |= {"SWARMBUS_ALLOW_UNSANDBOXED": "true"}
        node.start()
        script = 'id -u; echo kept >"$SWARMBUS_VOLUME_DATA/file" && cat "$SWARMBUS_VOLUME_DATA/file"; exec sleep 1000'
        create = ("service", "create", "--name", "web", "--driver", "process", "--health-cmd", "true")
        node.swarmctl(*create, "--mount", "type=volume,source=data,target=/data", "--", "sh", "-c", script)
        wait_until(
            lambda: node.swarmctl("service", "logs", "--raw", "web").split() == ["0", "kept"], "the task is running"
        )
        node.swarmctl(
            "service", "create", "-d", "--name", "other", "--driver", "process", "--user", "65534", "--", "id"
        )
        wait_until(
            lambda: "lacks some root privileges" in node.swarmctl("why", "other"),
            "`why` reports the missing privileges",
        )
