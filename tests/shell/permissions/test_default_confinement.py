"""Tests which of an admin's applications are confined when their stack file doesn't choose an isolation."""

from __future__ import annotations

from typing import Any

import pytest

from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.objects import HeldVolume, LocalVolume
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import PROGRAM, get_app_variables
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.state.transaction import create
from swarmbus.operations.apps import store_app_change
from swarmbus.operations.confinement import confine_native_processes
from swarmbus.releases.workflows.stack.options import DeployOptions, load_stack
from swarmbus.spec.stack.file import StackFile
from tests.shell.permissions.test_shared_applications import (
    capable_nodes,
    change_as_operator,
    create_deployment,
    deploy_app,
)
from tests.shell.releases.test_releases import Blog, render, run

__all__ = ["capable_nodes", "run"]

NATIVE = {"x-driver": "process", "command": "./run"}
PROCESS = {**NATIVE, "deploy": {"labels": {PROGRAM: "here"}}}
LOOPBACK_URL = "mysql://app:secret@127.0.0.1:3306/app"
HOST_NEEDS = [
    {"volumes": ["/srv:/srv"]},
    {"user": "root"},
    {"ports": [{"target": 80, "published": 80, "mode": "host"}]},
    {"extra_hosts": ["redis:127.0.0.1"]},
    {"command": "gunicorn app:app --bind 127.0.0.1:{{.Task.Port}}"},
    {"command": "/opt/java/bin/java -jar app.jar"},
    {"working_dir": "/srv/shop"},
    {"environment": {"DATABASE_URL": LOOPBACK_URL}},
    {"environment": {"DB_HOST": "localhost"}},
]


async def choose(blog: Blog, stack: str, file: Any = None, current: StackFile | None = None, **services: Any) -> Any:
    """Return a stack with the processes ``web`` and ``worker``. Only the stack ``blog`` has operators."""
    context, text = create_deployment(blog).context, render(file, **{"web": PROCESS, "worker": PROCESS, **services})
    loaded = await load_stack(context, [("stack.yaml", text)], DeployOptions(name=stack))
    existing: dict[str, ServiceSpec] = {x.annotations.name: x for x in current.services} if current else {}
    return await confine_native_processes(context, loaded, existing)


def count_confined(file: StackFile) -> int:
    return sum(is_confined(each.task) for each in file.services)


@pytest.mark.usefixtures("capable_nodes")
def test_new_application_is_confined_and_needs_no_sharing(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_app(
            blog, isolation="default", environment={"ALLOWED_HOSTS": "localhost", "URL": "http://localhost"}
        )
        assert is_confined(blog.spec("web").task)
        await change_as_operator(blog)

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_existing_application_and_plain_stack_stay_unconfined(run: Any) -> None:
    async def test(blog: Blog) -> None:
        current = await choose(blog, "shop", web=PROCESS | {"isolation": "process"})
        assert count_confined(current) == 0
        assert count_confined(await choose(blog, "shop", current=current, clock=PROCESS)) == 0
        assert count_confined(await choose(blog, "shop", web=NATIVE, worker=NATIVE)) == 0

    run(test)


def test_new_application_is_not_confined_when_no_node_can_confine(run: Any) -> None:
    async def test(blog: Blog) -> None:
        file = await choose(blog, "shop")
        assert (count_confined(file), file.remarks) == (0, ())

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_host_need_keeps_application_on_host_network(run: Any) -> None:
    async def test(blog: Blog) -> None:
        confined = await choose(blog, "shop")
        assert count_confined(confined) == 2
        for keys in HOST_NEEDS:
            for current in None, confined:
                file = await choose(blog, "shop", current=current, worker=PROCESS | keys)
                assert (count_confined(file), len(file.remarks)) == (0, 1), keys
        assert count_confined(await choose(blog, "shop", redis=NATIVE)) == 0
        assert count_confined(await choose(blog, "shop", {"networks": {"default": {"internal": True}}})) == 0
        elsewhere = {"deploy": {**PROCESS["deploy"], "placement": {"constraints": ["node.hostname==other"]}}}
        assert count_confined(await choose(blog, "shop", web=PROCESS | elsewhere)) == 0

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_confined_application_keeps_isolation_with_operators_or_without_new_need(run: Any) -> None:
    async def test(blog: Blog) -> None:
        with pytest.raises(InvalidArgument, match="bind mount"):
            await choose(blog, "blog", current=await choose(blog, "blog"), web=PROCESS | HOST_NEEDS[0])
        web = PROCESS | HOST_NEEDS[-1]
        current = await choose(blog, "shop", web=web | {"isolation": "confined"})
        assert count_confined(await choose(blog, "shop", current=current, web=web)) == 2

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_only_admins_variable_keeps_application_on_host_network(run: Any) -> None:
    async def test(blog: Blog) -> None:
        changes = AppChange.of_variables({"DATABASE_URL": LOOPBACK_URL})
        await store_app_change(blog.client, "blog", changes.made_by(is_admin=False))
        assert count_confined(await choose(blog, "blog")) == 2
        await store_app_change(blog.client, "blog", changes)
        assert count_confined(await choose(blog, "blog")) == 0

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_operators_get_no_directory_of_removed_admin_only_application(run: Any) -> None:
    async def test(blog: Blog) -> None:
        held = HeldVolume(name="blog_persistent-files")
        blog.swarm.write(create(LocalVolume(id="v", node_id=min(blog.state.nodes), held=held)))
        assert count_confined(await choose(blog, "blog")) == 0

    run(test)


@pytest.mark.usefixtures("capable_nodes")
def test_loopback_variable_of_confined_application_waits_for_deployment(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_app(blog, isolation="default")
        await change_variables(create_deployment(blog), "blog", {"DATABASE_URL": LOOPBACK_URL})
        assert is_confined(blog.spec("web").task)
        assert not get_app_variables(blog.spec("web"))

    run(test)


@pytest.mark.usefixtures("capable_nodes")
@pytest.mark.parametrize(
    ("file", "services"),
    [
        ({"secrets": {"key": {"external": True}}}, {"web": PROCESS | {"secrets": ["key"]}}),
        ({"volumes": {"data": {"name": "bank_data"}}}, {"web": PROCESS | {"volumes": ["data:/data"]}}),
        (None, {"agent": {"x-driver": "docker", "image": "agent", "cap_add": ["SYS_ADMIN"]}}),
    ],
)
def test_operators_get_no_application_that_reaches_beyond_its_stack(run: Any, file: Any, services: Any) -> None:
    async def test(blog: Blog) -> None:
        assert count_confined(await choose(blog, "blog", file, **services)) == 0
        assert count_confined(await choose(blog, "shop", file, **services)) == 2

    run(test)
