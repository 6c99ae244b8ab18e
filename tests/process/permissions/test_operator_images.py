"""Tests that a stack-scoped operator pushes container images to a real engine's node, and that they stay in the stack."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.kit.model.states import TaskState
from tests.support.hosts import overlay_hosts
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.nodes.swarm import clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.netns, pytest.mark.timeout(600)]


def test_pushed_image_runs_only_in_its_own_stack(tmp_path: Path) -> None:
    if reason := docker_engine.missing() or overlay_hosts.missing():
        pytest.skip(reason)
    (tmp_path / "Dockerfile").write_text(f'FROM {docker_engine.IMAGE}\nENV BUILT=yes\nCMD ["sleep", "1000"]\n')
    (tmp_path / "stack.yaml").write_text("services: {web: {build: ., stop_grace_period: 1s}}")
    with EngineHosts(tmp_path, 1, timers=SHORT_CRASH_WATCH) as hosts:
        (node,) = hosts.nodes

        def run_as(user: str, *args: str, code: int = 0) -> str:
            command = (sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", f"{user}.credential", *args)
            env = {**clean_environment(), "DOCKER_HOST": f"unix://{hosts.engines[0].socket}", "DOCKER_BUILDKIT": "0"}
            done = subprocess.run(
                (*node.wrapper, *command),
                cwd=tmp_path,
                env=env,
                capture_output=True,
                text=True,
                timeout=scaled(90),
                check=False,
            )
            assert done.returncode == code, done.stdout + done.stderr
            return done.stderr if code else done.stdout.strip()

        for stack in ("site", "shop"):
            output = str(tmp_path / f"{stack}.credential")
            node.swarmctl("user", "create", stack, "--role", "operator", "--stack", stack, "--output", output)
        run_as("site", "stack", "deploy", "-c", "stack.yaml", "site")
        assert "BUILT=yes" in run_as("site", "exec", "site_web", "env")
        image = run_as("site", "image", "push", docker_engine.IMAGE)
        assert image.startswith("stacks.swarmbus.internal/site/swarmbus-test:busybox@sha256:")
        assert "only to the images of shop" in run_as(
            "shop", "image", "push", "--stack", "site", docker_engine.IMAGE, code=7
        )

        # The engine already has this image, but not under the other stack's name.
        with node.client() as admin:
            running = admin.services.get("site_web").spec.task.container.image
            create = (
                "service",
                "create",
                "--detach",
                "--name",
                "shop_web",
                "--label",
                "com.docker.stack.namespace=shop",
            )
            run_as("shop", *create, "--restart-condition", "none", running.replace("/site/", "/shop/"))
            wait_until(
                lambda: [task.status.state for task in admin.services.tasks("shop_web")] == [TaskState.REJECTED],
                "the pull fails",
                timeout_s=120,
            )
            node.swarmctl("service", "update", "--env-add", "STACK_IMAGES_BYTES=200000", "stack-images")
        assert "the images of shop are limited" in run_as("shop", "image", "push", docker_engine.IMAGE, code=1)
