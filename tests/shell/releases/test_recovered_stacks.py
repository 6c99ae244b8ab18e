"""Tests that releases retain the changes with which a recovery adapted or stopped services."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.paused_activities import with_all_paused
from swarmbus.kit.model.specs import Placement, Replicated
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.core.adapted_services import adapt_spec, mark_recovered, with_placement
from swarmbus.releases.workflows.deploying.variable_changes import _plan_steps
from swarmbus.releases.workflows.planning.recovered_settings import keep_recovered_settings
from tests.shell.releases.test_releases import QUICK, Blog, acting_as, render, run
from tests.shell.releases.test_stack_rollback import deploy, migrate, roll_back

__all__ = ["run"]


async def recover(blog: Blog, *, is_rehearsal: bool = False) -> None:
    cluster = mark_recovered(blog.state.cluster)
    blog.swarm.write(build_update_op(replace(cluster, spec=with_all_paused(cluster.spec)) if is_rehearsal else cluster))
    nodes = await blog.client.nodes.list()
    await blog.client.services.update("blog_web", lambda spec: adapt_spec(spec, nodes, (), []))


def label_worker(blog: Blog, **labels: str) -> None:
    node = blog.state.nodes["worker"]
    spec = replace(node.spec, annotations=replace(node.spec.annotations, labels=labels))
    blog.swarm.write(build_update_op(replace(node, spec=spec)))


def test_releases_never_restore_constraint_of_lost_host(run: Any) -> None:
    async def test(blog: Blog) -> None:
        settings = {**QUICK, "placement": {"constraints": ["node.labels.host==old"]}}
        files = [render(web={"image": each, "deploy": settings}) for each in ("v1", "v2")]
        label_worker(blog, host="old")
        for file in files:
            await deploy(blog, file)
        label_worker(blog)
        await recover(blog)
        with acting_as("ana"):
            with pytest.raises(FailedPrecondition, match="host==old, which the nodes of this recovered"):
                await deploy(blog, files[1])
            assert "does not get the constraint" in await roll_back(blog, "1")
        assert (blog.images(), blog.spec("web").task.placement.constraints) == ({"web": "v1"}, ())
        label_worker(blog, host="old")
        await deploy(blog, files[1])
        assert blog.spec("web").task.placement.constraints

    run(test)


def test_releases_never_restore_address_of_lost_host(run: Any) -> None:
    async def test(blog: Blog) -> None:
        keys = {"ports": ["192.0.2.1:18097:80"], "deploy": {"replicas": 0}}
        files = [render(web={"image": each, **keys}) for each in ("v1", "v2")]
        for file in files:
            await deploy(blog, file)
        await recover(blog)
        adapted = blog.spec("web").endpoint
        with pytest.raises(FailedPrecondition, match="port 18097 only on"):
            await deploy(blog, files[1])
        await roll_back(blog, "1")
        assert (blog.images(), blog.spec("web").endpoint) == ({"web": "v1"}, adapted)

    run(test)


def test_releases_accept_anti_affinity_with_more_replicas_than_nodes(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1"))
        blog.swarm.add_node("added")
        await recover(blog)
        old, context = blog.spec("web"), Context(blog.client, CallbackReporter(None))
        new = with_placement(replace(old, mode=Replicated(replicas=9)), Placement(anti_affinity=("db",)))
        assert await keep_recovered_settings(context, [new], {"blog_web": old}) == [new]

    run(test)


def test_rollback_starts_no_worker_in_rehearsal(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v0", gone="v0"))
        for image, replicas in ("v1", 1), ("v2", 0):
            mail = {"image": image, "deploy": {**QUICK, "replicas": replicas}}
            agent = {"image": image, "deploy": {**QUICK, "mode": "global"}}
            await deploy(blog, render(web=image, mail=mail, agent=agent), prune=True)
        await blog.client.services.update("blog_agent", lambda x: with_placement(x, Placement(constraints=(HELD,))))
        await recover(blog, is_rehearsal=True)
        await roll_back(blog, "2")
        assert set(blog.images().values()) == {"v1"}
        assert (blog.spec("mail").mode.replicas, blog.spec("agent").task.placement.constraints) == (0, (HELD,))
        with pytest.raises(FailedPrecondition, match="would start service blog_gone"):
            await roll_back(blog, "1")

    run(test)


def test_variable_change_reruns_no_job_in_rehearsal(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await migrate(blog, "v1")
        context = Context(blog.client, CallbackReporter(None))
        services = [await blog.client.services.get(each) for each in ("blog_migrate", "blog_web")]
        planned = [(each, with_image(each.spec, "v2", ())) for each in services]
        assert len(await _plan_steps(context, planned)) == 2
        await recover(blog, is_rehearsal=True)
        assert [(each.name, each.needs) for each in await _plan_steps(context, planned)] == [("blog_web", ())]

    run(test)
