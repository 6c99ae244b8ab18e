"""Tests how a release treats one-time services, exit codes, and tasks whose node is restarting."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client, DeployFailed
from swarmbus.kit.messages import session
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.releases.core.rollout.events import Probe
from swarmbus.releases.workflows.rollout import http_check
from tests.shell.releases.test_releases import LONG_S, QUICK, Blog, render, run
from tests.support.waiting import eventually, scaled

__all__ = ["run"]


@pytest.mark.parametrize("has_completed_before", [True, False])
def test_update_accepts_exit_code_0_only_from_service_that_completed_before(
    run: Any, has_completed_before: bool
) -> None:
    keys = {**QUICK, "update_config": {"monitor": f"{scaled(1)}s"}, "restart_policy": {"condition": "on-failure"}}

    async def test(blog: Blog) -> None:
        async def complete() -> None:
            task = blog.swarm.running("blog_migrate")[0]
            status = replace(task.status, state=TaskState.COMPLETE)
            await blog.swarm.agents["worker"].report(session.StatusUpdate(task_id=task.id, status=status))
            await eventually(lambda: blog.state.tasks[task.id].status.state is TaskState.COMPLETE)

        await blog.deploy(render(migrate={"image": "v1", "deploy": keys}), stable_s=0.01)
        (old,) = blog.swarm.running("blog_migrate")
        if has_completed_before:
            await complete()
        deploying = asyncio.create_task(blog.deploy(render(migrate={"image": "v2", "deploy": keys})))
        await eventually(lambda: [each for each in blog.swarm.running("blog_migrate") if each.id != old.id])
        await complete()
        (result,) = await asyncio.gather(deploying, return_exceptions=True)
        assert isinstance(result, DeployFailed) != has_completed_before, result

    run(test)


async def announce_restart(blog: Blog, name: str) -> None:
    agent = blog.swarm.agents[name]
    agent.beats = False
    await agent.call(session.AWAY, session.AwayNotice(session_id=agent.session, back_within_s=LONG_S))
    await eventually(lambda: blog.state.nodes[NodeId(name)].status.state is NodeState.DISCONNECTED)


def test_http_check_uses_another_task_when_node_restarts(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        restarting: list[str] = []

        async def respond(_: Client, probe: Probe) -> HttpResult:
            node = str(blog.state.tasks[probe.task_id].node_id)
            if not restarting:
                restarting.append(node)
                await announce_restart(blog, node)
            return HttpResult("/", detail="not connected") if node in restarting else HttpResult("/", status=200)

        monkeypatch.setattr(http_check, "check_port", respond)
        await blog.swarm.start_agent("other")
        port = {"target": 80, "published": 9300, "x-ingress": {"http": True}}
        await blog.deploy(render(web={"image": "v1", "ports": [port], "deploy": {**QUICK, "replicas": 2}}))
        assert (await blog.outcomes(), len(restarting)) == ([ReleaseState.SUCCEEDED], 1)

    run(test)


def test_crash_watch_continues_while_only_node_restarts(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web="v1"))
        await announce_restart(blog, "worker")
        list_nodes, polls = blog.client.nodes.list, []

        async def count_poll(*_: object, **options: Any) -> object:
            polls.append(options)
            return await list_nodes(**options)

        monkeypatch.setattr(type(blog.client.nodes), "list", count_poll)
        deploying = asyncio.create_task(blog.deploy(render(web="v1")))
        await eventually(lambda: deploying.done() or len(polls) > 8)
        assert not deploying.done()
        deploying.cancel()
        await asyncio.wait([deploying])

    run(test)


@pytest.mark.parametrize(
    ("output", "is_blamed"),
    [
        ((), True),
        (("sh: 1: serve: not found", "npm error code 127"), True),
        (("bash: line 1: bin/serve: No such file or directory",), True),
        (("the option --greeting is required",), False),
        (("serve: libz.so.1: cannot open shared object file: No such file or directory",), False),
    ],
)
def test_exit_code_127_is_not_blamed_on_missing_program_when_output_has_another_cause(
    run: Any, monkeypatch: pytest.MonkeyPatch, output: tuple[str, ...], is_blamed: bool
) -> None:
    async def read_output(*_: object) -> tuple[str, ...]:
        return output

    async def test(blog: Blog) -> None:
        monkeypatch.setattr(Client, "last_log_lines", read_output)
        deploying = await blog.start_watched_release(render(web="v1"))
        await blog.crash("web", 127)
        with pytest.raises(DeployFailed, match=r"(code|status) 127") as caught:
            await deploying
        assert ("a program was not found" in str(caught.value)) == is_blamed

    run(test)
