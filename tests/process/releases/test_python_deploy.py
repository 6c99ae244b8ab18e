"""``deploy_stack`` and ``deploy_directory`` against a real node."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmbus import Client, Conflict, DeployFailed, DeployResult, ProgressEvent, deploy_directory, deploy_stack
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.oracles.plan_count import recorded_plans
from tests.support.waiting import scaled

pytestmark = pytest.mark.timeout(300)
STACK = """
services:
  web:
    x-driver: process
    command: [sh, -c, "grep good $$SWARMBUS_SECRETS_DIR/token && ${RUN:-exec sleep 1000}"]
    secrets: [token]
    deploy: {update_config: {failure_action: rollback, monitor: 1s}}
secrets: {token: {file: token.txt}}
"""
APPLICATION = """
services:
  release:
    x-driver: process
    build: .
    command: sh release.sh
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  web:
    x-driver: process
    build: .
    command: sh web.sh
    deploy: {update_config: {failure_action: rollback, monitor: 1s}}
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with Swarm(tmp_path_factory.mktemp("swarm")) as swarm:
        yield swarm.start("n1")


def test_deploy_stack_function_raises_error_when_update_is_rolled_back(node: SwarmNode, tmp_path: Path) -> None:
    file, token = tmp_path / "stack.yaml", tmp_path / "token.txt"
    # A task that fails after half a second must be reported within the monitor period.
    file.write_text(STACK.replace("monitor: 1s", f"monitor: {scaled(1.5):g}s"))
    token.write_text("good")
    events: list[ProgressEvent] = []
    with node.client() as client:
        first = deploy_stack(client, file, name="shop", progress=events.append)
        assert first.converged
        assert "shop_web: 1 of 1 tasks, converged" in [each.message for each in events]

        token.write_text("good, rotated")
        working = {"RUN": "exec sleep 2000"}
        rotated = deploy_stack(client, file, name="shop", environment=working, stable_s=0)
        assert [each.action for each in rotated.changes] == ["rotate", "update"]

        token.write_text("bad")
        with pytest.raises(DeployFailed, match="rolled back") as failed:
            deploy_stack(client, file, name="shop", environment=working)
        assert list(failed.value.failures) == ["shop_web"]

        token.write_text("good, rotated")
        deploy_stack(client, file, name="shop", environment={"RUN": "sleep 0.5; false"}, wait=False)
        with pytest.raises(DeployFailed, match="rolled back"):
            deploy_stack(client, file, name="shop", environment={"RUN": "sleep 0.5; false"})
        assert deploy_stack(client, file, name="shop", environment=working, stable_s=0).changes == ()


def test_deploy_directory_function_deploys_reports_failures_and_supports_rollback(
    node: SwarmNode, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "blog"
    directory.mkdir()
    for name, text in {"stack.yaml": APPLICATION, "release.sh": "true", "web.sh": "exec sleep 1000"}.items():
        (directory / name).write_text(text)
    threads = set()

    def deploy(**options: Any) -> DeployResult:
        async def run() -> DeployResult:
            async with Client(node.control_socket) as client:
                defaults = {"progress": lambda _: threads.add(threading.current_thread()), "stable_s": 0}
                return await deploy_directory(client, directory, **{**defaults, **options})

        return asyncio.run(run())

    def image(result: DeployResult) -> str:
        return next(each.spec.task.container.image for each in result.services if each.name == "blog_web")

    with recorded_plans() as plans:
        first = deploy()
        assert deploy().changes == ()
        (directory / "web.sh").write_text("exec sleep 2000")
        second = deploy()
    assert plans == ["blog"] * 3
    assert image(second) != image(first)

    (directory / "web.sh").write_text("echo missing setting; false")
    with pytest.raises(DeployFailed, match="blog_web: rolled back") as failed:
        deploy()
    assert "missing setting" in "\n".join(failed.value.__notes__)
    (directory / "release.sh").write_text("false")
    with pytest.raises(DeployFailed, match="blog_release"):
        deploy(wait=False)
    assert image(deploy(dry_run=True)) == image(second)
    assert image(deploy(rollback=True)) == image(second), "the last version that worked still runs"
    assert image(deploy(rollback=True)) == image(first)
    assert threads == {threading.current_thread()}
    assert capfd.readouterr() == ("", "")

    def scale_during_upload(event: ProgressEvent) -> None:
        if "update service" in event.message:
            node.swarmctl("service", "scale", "--detach", "blog_web=0")

    with pytest.raises(Conflict, match="blog_web"):
        deploy(progress=scale_during_upload)
