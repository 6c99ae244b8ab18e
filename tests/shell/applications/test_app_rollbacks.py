"""Rollbacks and promotions of applications that have domains, autoscaling, persistent paths, or failed releases."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.dispatcher.core.health.rollback_commands import find_rollback_command
from swarmbus.dispatcher.core.releases.control import list_records
from swarmbus.features.applications.workflows.environment import change_variables
from swarmbus.features.applications.workflows.promotion import promote_app
from swarmbus.features.applications.workflows.settings import change_settings, restart_app, scale_app
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.apps.app import AppChange, Domain, Maintenance
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.releases.remedies import suggest_rollback
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.model.storage.app_directories import PERSISTENT_PATHS
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL, is_in_maintenance
from swarmbus.kit.model.workloads.persistent_paths import build_mount, list_volume_paths
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.scaling import parse_service_size
from swarmbus.releases.workflows.rollback import rollback_choices
from swarmbus.releases.workflows.rollback.rollback import roll_back_stack
from swarmbus.spec.stack.file import parse_stack_files
from tests.shell.applications.test_app_releases import command, deploy, get_ports, process, read_web, set_mode
from tests.shell.releases.test_releases import LONG_S, Blog, render
from tests.shell.releases.test_releases import run as run
from tests.shell.releases.test_retained_objects import run_command
from tests.support.waiting import eventually


async def add_domain(blog: Blog, app: str = "blog") -> None:
    cluster = await blog.client.clusters.get()
    acme = replace(cluster.spec.acme, directory="https://127.0.0.1:1/directory")
    await blog.client.clusters.update(cluster.id, lambda each: replace(each, acme=acme))
    await change_settings(command(blog), app, "app domain add", AppChange(put=(Domain(host=f"{app}.example.org"),)))


def mount(app: str, *paths: str) -> list[dict[str, str]]:
    return [
        {"type": "volume", "source": build_mount(app, each).source.partition("_")[2], "target": each} for each in paths
    ]


def test_deployment_that_was_not_recorded_is_undone_for_each_service(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.releases.workflows.deploying.preparation.PACKED_PLAN_BYTES_MAX", 0)
    first, second = (f"127.0.0.1:4250/blog:v{number}@sha256:{number:064}" for number in (1, 2))

    async def test(blog: Blog) -> None:
        content = render(web={"x-driver": "process", "command": ["serve"], "deploy": {"replicas": 0}})
        file = parse_stack_files([("stack.yaml", content)], "blog", {})
        for image in first, second:
            built = replace(file, services=(with_image(file.services[0], image, ()),))
            await command(blog, resolve_image="never").run(built)
        assert await blog.outcomes() == []
        with pytest.raises(NotFound, match="swarmctl service rollback"):
            await blog.roll_back()
        await blog.client.services.rollback("blog_web")
        assert blog.images() == {"web": first}

    run(test)


async def crash_until_outcome(blog: Blog) -> None:
    """Crash each task of the active release."""
    version = blog.state.find_service_by_name("blog_web").spec_version
    while (await blog.outcomes())[-1].is_active:
        if [each.spec_version for each in blog.swarm.running("blog_web")] == [version]:
            await blog.crash("web")
        await asyncio.sleep(0.05)  # sleep: polls the API under test


@pytest.mark.parametrize(("change", "failure", "targets"), [("restart", 0, [1]), ("code", 3, [1, 2])])
def test_only_rollbacks_with_effect_are_offered(run: Any, change: str, failure: int, targets: list[int]) -> None:
    async def test(blog: Blog) -> None:
        for image in "v1", "v2":
            await deploy(blog, process(image), **({"cache": "a"} if image == "v2" else {}))
        if change == "code":
            (await blog.start_watched_release(render(web=process("v3"), cache="a"))).cancel()
        else:
            await restart_app(command(blog, watch_s=600, wait=False, rolls_back=False), "blog")
        await crash_until_outcome(blog)
        history = await blog.client.releases.list("blog")
        assert history[-1].state is ReleaseState.FAILED
        assert await rollback_choices.find_undoable_failure(blog.client, history) == failure
        assert await rollback_choices.list_rollback_targets(blog.client, history) == targets
        assert await rollback_choices.list_rollback_options(blog.client, "blog", "1") == ["prune"]
        assert await rollback_choices.list_rollback_options(blog.client, "blog", "2") == []

    run(test)


def test_rollback_undoes_domain_and_keeps_port(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", ports=["80"]))
        spec, ports = blog.spec("web"), get_ports(blog)
        await add_domain(blog)
        await deploy(blog, process("v2", ports=["80"]))
        await blog.roll_back()
        assert (blog.images(), get_ports(blog)) == ({"web": "v1"}, [*ports, 443])
        await blog.roll_back()
        assert (blog.spec("web").task, get_ports(blog)) == (spec.task, ports)
        assert (await fetch_app(blog.client, "blog")).entries == {}

    run(test)


@pytest.mark.parametrize("is_on", [False, True])
def test_rollback_restores_code_and_keeps_maintenance_mode(run: Any, is_on: bool) -> None:
    async def test(blog: Blog) -> None:
        for image, mode in ("v1", not is_on), ("v2", is_on):
            await deploy(blog, process(image, ports=["80"]))
            await change_settings(
                command(blog), "blog", "app maintenance", AppChange(**{"put" if mode else "remove": (Maintenance(),)})
            )
        await roll_back_stack(command(blog, output := []), "blog", to="")
        assert (blog.images(), is_in_maintenance(blog.spec("web"))) == ({"web": "v1"}, is_on)
        assert "(app maintenance)" in str(output)

    run(test)


@pytest.mark.parametrize("keeps_number", [False, True])
def test_automatic_rollback_restores_allocated_port(run: Any, keeps_number: bool) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", ports=["80"]))
        (number,) = get_ports(blog)
        port = {"target": 80, "published": number if keeps_number else 8443, "x-ingress": {"host": "a.example.org"}}
        content = render(web=process("v2", ports=[port]))
        (await blog.start_watched_release(content, failure_action="rollback", check_path=None)).cancel()
        await blog.crash("web")
        assert await blog.wait_for_outcome() is ReleaseState.ROLLED_BACK
        assert get_ports(blog) == [number]

    run(test)


def test_rollback_undoes_autoscaling_ranges(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, web := process("v1", ports=[{"target": 80, "x-ingress": {"http": True}}]))
        with pytest.raises(FailedPrecondition, match="it has no target"):
            await scale_app(command(blog), "blog", {"web": parse_service_size("1..3", "web")})
        web["deploy"] |= {"x-autoscale": {"min": 1, "max": 2, "target": {"requests": 20}}}
        del web["deploy"]["replicas"]
        await deploy(blog, web)
        specs = []
        for size in "1..3", "2", "2..4":
            specs.append(blog.spec("web"))
            await scale_app(command(blog), "blog", {"web": parse_service_size(size, "web")})
        for spec in reversed(specs):
            await blog.roll_back()
            assert blog.spec("web") == spec
        assert (await blog.client.releases.list("blog"))[2].source == "app scale web=1..3"

    run(test)


def test_rollback_undoes_setting_that_changed_no_process(run: Any) -> None:
    async def test(blog: Blog) -> None:
        for image in "v1", "v2":
            await deploy(blog, process(image))
        await add_domain(blog)
        await blog.roll_back()
        assert (blog.images(), (await fetch_app(blog.client, "blog")).entries) == ({"web": "v2"}, {})

    run(test)


@pytest.mark.parametrize("change", ["variable", "code"])
def test_first_rollback_changes_nothing_when_failure_was_undone(run: Any, change: str) -> None:
    async def test(blog: Blog) -> None:
        for image in "v1", "v2":
            await deploy(blog, process(image))
        await set_mode(blog, "a")
        client = asyncio.create_task(
            change_variables(command(blog, watch_s=LONG_S), "blog", {"MODE": "bad"})
            if change == "variable"
            else blog.deploy(render(web=process("v3")), stable_s=LONG_S, failure_action="rollback")
        )
        await eventually(lambda: any(each.status.watched_at for each in list_records(blog.state, "blog")[3:]))
        client.cancel()
        await blog.crash("web")
        assert await blog.wait_for_outcome() is ReleaseState.ROLLED_BACK
        for expected in ("v2", "a", 1), ("v2", None, 1), ("v1", None, 1):
            await blog.roll_back()
            assert await read_web(blog) == expected

    run(test)


def test_rollback_names_kept_variables_when_it_changes_no_process(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await set_mode(blog, "bad")
        await deploy(blog, process("v1"))
        await roll_back_stack(command(blog, output := []), "blog", "1")
        assert "keep their current values: MODE" in str(output)

    run(test)


def test_rollback_keeps_persistent_paths_that_are_in_use(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", volumes=mount("blog", "/media")))
        await change_variables(command(blog), "blog", {PERSISTENT_PATHS: "/media", "MODE": "a"})
        await blog.roll_back()
        assert (await fetch_app(blog.client, "blog")).environment == {PERSISTENT_PATHS: "/media"}

    run(test)


def test_promotion_keeps_domains_and_paths_and_names_missing_paths(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1", ports=["80"], volumes=mount("blog", "/media")))
        staged = process("v2", volumes=mount("staging", "/media", "/uploads"))
        await deploy(blog, {**staged, "ports": ["80"]}, "staging", worker=staged)
        for app in "blog", "staging":
            await add_domain(blog, app)
        ports = get_ports(blog)
        await promote_app(command(blog, output := []), "staging", "blog")
        assert (blog.images(), get_ports(blog)) == ({"web": "v2", "worker": "v2"}, ports)
        assert blog.spec("web").annotations.labels[DOMAINS_LABEL] == "blog.example.org"
        assert list_volume_paths(blog.spec("web")) == ["/media"]
        assert "only staging stores /uploads on a volume" in str(output)

    run(test)


def test_rollbacks_keep_rotated_password(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.client.secrets.create(SecretSpec(annotations=Annotations(name="password"), data=b"old"))
        for image in "v1", "v2":
            file = {"secrets": {"password": {"external": True}}}
            await blog.deploy(render(file, web=process(image, secrets=["password"])))
        await set_mode(blog, "a")
        old = blog.spec("web").task.container.secrets
        await blog.client.secrets.rotate("password", b"new")
        await eventually(lambda: blog.spec("web").task.container.secrets != old)
        rotated = blog.spec("web").task.container.secrets
        for image in "v2", "v1":
            await blog.roll_back()
            assert (await read_web(blog), blog.spec("web").task.container.secrets) == ((image, None, 1), rotated)

    run(test)


@pytest.mark.parametrize(("to", "flags"), [(None, "--rollback"), (1, "--to 1")])
def test_suggested_deploy_command_rolls_back_application(run: Any, to: int | None, flags: str) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, process("v1"))
        await deploy(blog, process("v2"))
        web = blog.state.find_service_by_name("blog_web")
        remedy = suggest_rollback("blog", is_app=True, to=to) if to else find_rollback_command(blog.state, web)
        assert remedy.text == f"`swarmctl deploy {flags} --name blog`"
        code, output = await run_command(blog, *remedy.commands[0].argv[1:], "--stable=0s")
        assert (code, blog.images()) == (0, {"web": "v1"}), output

    run(test)
