"""Tests drivers from a user's perspective: creating services with swarmctl, rejections, and exec in their tasks."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from tests.support.nodes.swarm import Swarm
from tests.support.running import run_async
from tests.support.third_party import rootfs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(120)


def test_services_of_each_driver_run_and_support_exec(tmp_path: Path) -> None:
    kinds: dict[str, tuple[str, ...]] = {"plain": ("--driver", "process")}
    if not run_async(sandbox.unavailable_reason()):
        kinds["boxed"] = (
            "--driver", "process", "--isolation", "sandbox", "--hostname", "box",
            "--mount", f"type=bind,source={tmp_path},target=/data/here", "--ulimit", "nofile=64:64",
        )  # fmt: skip  # related arguments share a line
    if not rootfs.missing():
        image = rootfs.make_rootfs(tmp_path / "image")
        kinds["contained"] = ("--driver", "oci", "--image", str(image), "--hostname", "box")
    (tmp_path / "note").write_text("hello\n")
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        for name, flags in kinds.items():
            node.swarmctl("service", "create", "--name", name, *flags, "--", "/bin/sh", "-c", "echo up; sleep 100000")
            assert (node.swarmctl("exec", name, "hostname") == "box\n") is (name != "plain")
        if "boxed" in kinds:
            assert node.swarmctl("exec", "boxed", "cat", "/data/here/note") == "hello\n"
            assert node.swarmctl("exec", "boxed", "sh", "-c", "ulimit -n").strip() == "64"
        complaint = node.swarmctl(
            "service", "create", "--name", "odd", "--driver", "process", "--hostname", "h", "--", "true", code=2
        )
        assert "container.hostname (without isolation sandbox)" in complaint
        for name in kinds:
            node.swarmctl("service", "rm", name)
        # A container's root is a mount, which must not outlive the test.
        containers = node.state_dir / "worker" / "oci"
        wait_until(lambda: not any(containers.iterdir()), "every container is removed")
