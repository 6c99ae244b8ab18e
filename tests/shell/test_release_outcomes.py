"""Tests what a release changes in addition to its steps, what its outcome reports, and what its author may do."""

from __future__ import annotations

from typing import Any

import pytest

from swarmbus.kit.model.releases.records import ReleaseState
from tests.shell.test_release_rollback_targets import fail_release
from tests.shell.test_releases import QUICK, Blog, render, run

__all__ = ["run"]


def render_page(page: str, **services: dict[str, Any]) -> str:
    return render(
        {"configs": {"page": {"content": page}}},
        **{name: {**keys, "configs": ["page"]} for name, keys in services.items()},
    )


def list_running_pages(blog: Blog, name: str) -> list[bytes]:
    templates = (blog.state.spec(each.service_id, each.spec_version) for each in blog.swarm.running(f"blog_{name}"))
    return sorted(blog.state.configs[each.task.container.configs[0].config_id].spec.data for each in templates)


@pytest.mark.parametrize("image", ["v1", "v2"])
def test_stable_tasks_keep_config_during_first_canary(run: Any, image: str) -> None:
    keys = {**QUICK, "replicas": 2}
    canary = {**keys, "update_config": {"monitor": "10ms", "x-canary": ["50%:manual"]}}

    async def test(blog: Blog) -> None:
        await blog.deploy(render_page("old", web={"image": "v1", "deploy": keys}))
        stable = {each.id for each in blog.swarm.running("blog_web")}
        await blog.deploy(render_page("new", web={"image": image, "deploy": canary}))
        assert list_running_pages(blog, "web") == [b"new", b"old", b"old"]
        assert stable < {each.id for each in blog.swarm.running("blog_web")}

    run(test)


def test_service_keeps_config_when_its_removal_is_canceled(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render_page("old", web={"image": "v1"}, api={"image": "v1"}))
        outcome = await fail_release(blog, render_page("new", web={"image": "v2"}), "web", prune=True)
        assert outcome is ReleaseState.ROLLED_BACK
        assert list_running_pages(blog, "api") == [b"old"]

    run(test)
