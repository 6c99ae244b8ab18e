"""An admin can restore an operator's release that has no authorship once it is migrated, but gains no other trust."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.dispatcher.shell.migration import plan_migration
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep, decode_releases, encode_release
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.migrations.backup_parts import upgrade_backup, upgrade_backup_part
from tests.shell.releases.test_releases import HOST_ACCESS, Blog, acting_as, render, run
from tests.shell.releases.test_stack_rollback import deploy, roll_back

__all__ = ["run"]

PROXY = {"image": "v1", **HOST_ACCESS}


def remove_authorship(blog: Blog) -> None:
    for record in decode_releases(blog.state.resources.values()):
        spec = encode_release(replace(record, authorship=None)).spec
        blog.swarm.write(build_update_op(replace(blog.state.resources[record.release.id], spec=spec)))


def migrate(blog: Blog) -> None:
    for ops in plan_migration(blog.state):
        blog.swarm.write(*ops)
    assert plan_migration(blog.state) == []


def test_admins_spec_in_operators_release_is_trusted_only_after_migration(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1", proxy=PROXY))
        with acting_as("ana"):
            await deploy(blog, render(web="v2", proxy=PROXY))
        await deploy(blog, render(web="v2", proxy={**PROXY, "image": "v2"}))
        assert plan_migration(blog.state) == []
        remove_authorship(blog)
        with pytest.raises(PermissionDenied, match="its author may not make that change to blog_proxy"):
            await roll_back(blog)
        saved = [*blog.state.resources.values(), *blog.state.services.values()]
        before = decode_releases(blog.state.resources.values())
        migrate(blog)
        after = decode_releases(blog.state.resources.values())
        assert [replace(each, authorship=None) for each in after] == before
        assert [each.authorship and each.authorship.by_admin for each in after] == [None, ("blog_proxy",), None]
        assert decode_releases(upgrade_backup(saved, has_local_volumes=True)) == after
        assert upgrade_backup_part(saved, has_local_volumes=True) == saved, "another part may have more services"
        await roll_back(blog)
        assert blog.images() == {"web": "v2", "proxy": "v1"}

    run(test)


@pytest.mark.parametrize("is_migrated", [False, True])
@pytest.mark.parametrize("change", ["replace", "omit"])
def test_operators_release_cannot_change_protected_service(run: Any, change: str, is_migrated: bool) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, render(web="v1", proxy=PROXY))
        service = blog.state.find_service_by_name("blog_proxy" if change == "replace" else "blog_web")
        container = replace(service.spec.task.container, capability_add=())
        spec = with_image(replace(service.spec, task=replace(service.spec.task, container=container)), "v9", ())
        step = ReleaseStep(verb=PlanAction.LEAVE, name=service.name, service_id=service.id, old=spec, spec=spec)
        with acting_as("ana"):
            await blog.client.releases.start(ReleasePlan(stack="blog", steps=(step,), watch_s=0))
            await blog.wait_for_outcome()
        remove_authorship(blog)
        if is_migrated:
            migrate(blog)
        with pytest.raises(PermissionDenied, match="its author may not make that change to blog_proxy"):
            await roll_back(blog, "2", prune=True)
        assert blog.images() == {"web": "v1", "proxy": "v1"}

    run(test)
