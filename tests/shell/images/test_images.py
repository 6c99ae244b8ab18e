"""Tests image resolution: the dispatcher forwards a user's query to a node with an engine, and swarmctl uses the
registry's result.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import ErrorReason, FailedPrecondition, NotFound
from swarmbus.kit.messages.images import REPORT_RESULT, RESOLVE, ImageQuestion, ImageResult, RegistryImage, ResolveImage
from swarmbus.kit.messages.session import SESSION, SessionMessage, SessionRequest
from swarmbus.kit.model.ids import NodeId, QuestionId, SessionId
from swarmbus.kit.model.objects import Node, NodeCertificate, NodeDescription
from swarmbus.kit.model.specs import Platform, ServiceSpec
from swarmbus.kit.model.states import Role, TaskState
from swarmbus.kit.state.transaction import create
from tests.support.components.dispatching import Agent, DispatcherHarness, house, wait_for_leader
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.fakes.scripted_dispatcher import last_description, one_agent
from tests.support.fakes.scripted_engine import ScriptedEngine, scripted_engine
from tests.support.running import run_async
from tests.support.waiting import eventually

Text = pytest.CaptureFixture[str]
ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")
AMD = Platform(architecture="amd64", os="linux")


# -- the dispatcher


async def engine_node(
    swarm: DispatcherHarness, name: str, *, driver: str = "docker", role: Role = Role.MANAGER
) -> asyncio.Queue[ImageQuestion]:
    """Register a node, and return the queue of the queries that it receives."""
    certificate = NodeCertificate(public_key=name.encode().ljust(32), not_after=4e9)
    swarm.write(create(Node(id=NodeId(name), role=role, certificate=certificate)))
    queries: asyncio.Queue[ImageQuestion] = asyncio.Queue()
    registered = asyncio.Event()

    async def follow() -> None:
        request = SessionRequest(
            description=NodeDescription(hostname=name, drivers=(driver,)),
            measures_storage=True,
        )
        async with swarm.connection.open(SESSION, request, meta=Agent(swarm, name).meta) as messages:
            async for message in messages:
                registered.set()
                for question in message.image_questions:
                    queries.put_nowait(question)

    swarm.tasks.spawn(name, follow())
    await registered.wait()
    return queries


def test_image_digest_is_resolved_only_by_manager_that_has_docker_engine(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            resolve_request = ResolveImage(image="shop:1", registry_auth="secret")
            with pytest.raises(FailedPrecondition, match="no manager has a Docker engine"):
                await swarm.call(RESOLVE, resolve_request)
            await engine_node(swarm, "b-other", driver="process")
            await engine_node(swarm, "b-worker", role=Role.WORKER)
            queries = await engine_node(swarm, "c-engine")
            pending_call = swarm.tasks.spawn("ask", swarm.call(RESOLVE, resolve_request))
            question = await queries.get()
            assert (question.image, question.registry_auth) == ("shop:1", "secret")
            found = RegistryImage(digest=ONE, platforms=(AMD,))
            response = ImageResult(question_id=question.question_id, found=found)
            with pytest.raises(NotFound):
                await Agent(swarm, "b-other").call(REPORT_RESULT, response)
            await Agent(swarm, "c-engine").call(REPORT_RESULT, response)
            assert await pending_call == found
            for nothing, reason in (
                ({"error": "manifest unknown"}, "manifest unknown"),
                ({"error": "built locally", "local_digests": ()}, "built locally"),
                ({"found": RegistryImage(digest="latest other/image")}, "invalid image digest"),
            ):
                rejected = asyncio.ensure_future(swarm.call(RESOLVE, resolve_request))
                question = await queries.get()
                await Agent(swarm, "c-engine").call(
                    REPORT_RESULT, ImageResult(question_id=question.question_id, **nothing)
                )
                with pytest.raises(FailedPrecondition, match=reason) as raised:
                    await rejected
                assert raised.value.details.local_digests == nothing.get("local_digests")

    run_async(scenario())


# -- the agent


class Engine(ScriptedEngine):
    """An engine whose registry has the image ``shop``."""

    def respond(self, method: str, path: str, body: bytes) -> tuple[int, object]:
        if path.endswith("/distribution/reg.example/shop:1/json"):
            return 200, {
                "Descriptor": {"mediaType": "application/x", "digest": ONE, "size": 7},
                "Platforms": [{"architecture": "amd64", "os": "linux", "variant": ""}],
            }
        if "/distribution/odd/" in path:
            return 200, []
        if "/distribution/offline.example/" in path:
            return 500, {"message": 'Get "https://offline.example/v2/": dial tcp: lookup offline.example: no such host'}
        if "/images/" in path and "pulled" in path:
            return 200, {"Id": TWO, "RepoDigests": [f"pulled@{ONE}"]}
        if "/distribution/" in path:
            return 403, {"message": "denied"}
        if "/images/" in path and "built" not in path:
            return 404, {"message": "no such image"}
        return super().respond(method, path, body)


@pytest.mark.crashes("driver crashed image=odd")
def test_agent_resolves_image_through_engine(tmp_path: Path) -> None:
    async def scenario(engine: ScriptedEngine) -> None:
        async with one_agent(tmp_path, drivers=("docker",), docker_socket=engine.socket_path) as (_, dispatcher):
            await eventually(lambda: dispatcher.registrations and "docker" in last_description(dispatcher).drivers)
            assert dispatcher.registrations[-1].answers_about_images
            names: tuple[str, ...] = ("reg.example/shop:1", "reg.example/none", "built:1", "odd")
            local = {"offline.example/pulled": (ONE,), "offline.example/none": None, "reg.example/pulled": None}
            names += tuple(local)
            questions = tuple(ImageQuestion(question_id=QuestionId(name), image=name) for name in names)
            dispatcher.send_session_message(SessionMessage(session_id=SessionId(""), image_questions=questions))
            await eventually(lambda: len(dispatcher.images) == len(names))
            results = {each.question_id: each for each in dispatcher.images}
            shop, none, built, odd = (results[QuestionId(name)] for name in names[:4])
            assert {name: results[QuestionId(name)].local_digests for name in local} == local
            assert built.local_digests == ()
            assert shop.found == RegistryImage(digest=ONE, media_type="application/x", size_bytes=7, platforms=(AMD,))
            assert "denied" in none.error
            assert "comes from no registry" in built.error
            assert odd.error, "an invalid response must be reported as an error"

    with scripted_engine(tmp_path, kind=Engine) as engine:
        run_async(scenario(engine))


# -- swarmctl


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    server = ServedSocket(tmp_path / "control.sock")
    server.server.registry = {"shop:1": RegistryImage(digest=ONE, platforms=(AMD, Platform(architecture="unknown")))}
    monkeypatch.setenv("SWARM_SOCKET", server.path)
    yield server.server
    server.close()


def image_of(server: ControlServer, name: str = "web") -> str:
    return spec_of(server, name).task.container.image


def spec_of(server: ControlServer, name: str = "web") -> ServiceSpec:
    return next(each.spec for each in server.state.services.values() if each.spec.annotations.name == name)


def push(server: ControlServer, image: str, digest: str) -> None:
    assert server.registry is not None
    server.registry[image] = RegistryImage(digest=digest)


def test_service_create_pins_image_digest_and_platforms(served: ControlServer, capsys: Text) -> None:
    assert main(["service", "create", "-d", "--name", "web", "shop:1"]) == 0
    assert image_of(served) == f"shop:1@{ONE}"
    assert spec_of(served).task.placement.platforms == (AMD,)
    assert main(["service", "create", "-d", "--name", "plain", "--no-resolve-image", "shop:1"]) == 0
    assert image_of(served, "plain") == "shop:1"
    assert not capsys.readouterr().err
    assert main(["service", "create", "-d", "--name", "other", "none:1"]) == 0
    assert image_of(served, "other") == "none:1"
    assert "cannot resolve image none:1" in capsys.readouterr().err


def test_service_update_resolves_image_digest_only_with_image_or_resolve_image_flag(
    served: ControlServer, capsys: Text
) -> None:
    assert main(["service", "create", "-d", "--name", "web", "shop:1"]) == 0
    push(served, "shop:1", TWO)
    assert main(["service", "update", "-d", "--env-add", "A=1", "--force", "web"]) == 0
    assert main(["service", "update", "-d", "--image", "shop:1", "--resolve-image", "changed", "web"]) == 0
    assert image_of(served) == f"shop:1@{ONE}"
    assert main(["service", "update", "-d", "--image", "shop:1", "web"]) == 0
    assert image_of(served) == f"shop:1@{TWO}"
    push(served, "shop:1", ONE)
    assert main(["service", "update", "-d", "--resolve-image", "always", "web"]) == 0
    assert image_of(served) == f"shop:1@{ONE}"
    served.registry = {}
    capsys.readouterr()
    assert main(["service", "update", "-d", "--image", "shop:1", "web"]) == CommandExitCode.FAILED
    assert image_of(served) == f"shop:1@{ONE}"
    assert "would keep running its old image" in capsys.readouterr().err
    assert main(["service", "update", "-d", "--image", "shop:1", "--resolve-image", "never", "web"]) == 0
    assert image_of(served) == "shop:1"
    assert main(["service", "update", "--resolve-image", "sometimes", "web"]) == CommandExitCode.USAGE


@pytest.mark.parametrize("when", ["always", "changed", "never"])
def test_stack_deploy_pins_digests_and_follows_resolve_image_option(
    served: ControlServer, tmp_path: Path, capsys: Text, when: str
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {a: {image: 'shop:1'}, b: {image: 'shop:1'}, c: {image: 'none:1'}}\n")
    args = ["-c", str(file), "--resolve-image", when, "s"]
    assert main(["stack", "deploy", "-d", "-c", str(file), "s"]) == 0
    assert [image_of(served, f"s_{name}") for name in "abc"] == [f"shop:1@{ONE}"] * 2 + ["none:1"]
    assert served.calls[RESOLVE.name] == 2, "each image must be resolved only once"
    assert main(["stack", "plan", *args]) == 0
    assert "nothing to do" in capsys.readouterr().out
    push(served, "shop:1", TWO)
    push(served, "none:1", TWO)
    assert main(["stack", "plan", *args]) == 0
    assert ("3 to update" if when == "always" else "nothing to do") in capsys.readouterr().out
    assert main(["stack", "deploy", "-d", *args]) == 0
    now = TWO if when == "always" else ONE
    assert [image_of(served, f"s_{name}") for name in "ab"] == [f"shop:1@{now}"] * 2
    served.registry, served.local_digests = {}, (now,)
    assert main(["stack", "deploy", "-d", "-c", str(file), "s"]) == 0
    assert [image_of(served, f"s_{name}") for name in "ab"] == [f"shop:1@{now}"] * 2, (
        "an unreachable registry must not change the images"
    )


@pytest.mark.parametrize(("image", "login"), [("registry.test/other:1", "sesame"), ("other.test/shop:1", "")])
def test_plan_sends_stored_login_only_to_its_registry(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, image: str, login: str
) -> None:
    sent = []

    async def resolve(_: object, __: str, registry_auth: str, stack: str) -> None:
        sent.append(registry_auth)

    monkeypatch.setattr("swarmbus.spec.registry.load_registry_auth", lambda _: "sesame")
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: 'registry.test/shop:1'}}\n")
    assert main(["stack", "deploy", "-d", "--with-registry-auth", "-c", str(file), "s"]) == 0
    monkeypatch.setattr("swarmbus.operations.images.resolution._resolve_image", resolve)
    file.write_text(f"services: {{web: {{image: '{image}'}}}}\n")
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    assert sent == [login]


DEPLOY_COMMANDS = {
    "stack": ["stack", "deploy", "-d", "-c", "stack.yaml", "s"],
    "app": ["deploy", "-d", "--name", "s"],
    "service": ["service", "update", "-d", "--image", "shop:1", "s_web"],
}


@pytest.fixture
def pinned(served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ControlServer:
    """A cluster whose service ``s_web`` is pinned to a digest of a tag that can't be resolved anymore."""
    monkeypatch.chdir(tmp_path)
    Path("stack.yaml").write_text("services: {web: {image: 'shop:1'}}\n")
    assert main(DEPLOY_COMMANDS["app"]) == 0
    served.registry = {}
    return served


@pytest.mark.parametrize("command", DEPLOY_COMMANDS.values(), ids=list(DEPLOY_COMMANDS))
@pytest.mark.parametrize("local_digests", [None, (TWO,)], ids=["no usable local image", "other local image"])
def test_failed_lookup_of_pinned_tag_is_rejected_before_any_change(
    pinned: ControlServer, capsys: Text, command: list[str], local_digests: tuple[str, ...] | None
) -> None:
    Path("stack.yaml").write_text("services: {new: {image: 'none:1'}, web: {image: 'shop:1', user: app}}\n")
    pinned.local_digests, before = local_digests, dict(pinned.state.services)
    capsys.readouterr()
    assert main(command) == CommandExitCode.FAILED
    error = capsys.readouterr().err
    assert all(each in error for each in ("s_web", "--with-registry-auth", "--resolve-image changed"))
    assert dict(pinned.state.services) == before
    assert main([*command, "--resolve-image", "changed"]) == 0
    assert image_of(pinned, "s_web") == f"shop:1@{ONE}"


@pytest.mark.parametrize("command", DEPLOY_COMMANDS.values(), ids=list(DEPLOY_COMMANDS))
def test_offline_cluster_deploys_its_own_copy_of_tag(pinned: ControlServer, capsys: Text, command: list[str]) -> None:
    for local_digests, image, warning in (
        ((ONE,), f"shop:1@{ONE}", "the service keeps its current image"),
        ((), "shop:1", "each node resolves the name itself"),
        (None, "shop:1", "tasks keep their current image until they are replaced"),
    ):
        pinned.local_digests = local_digests
        assert main(command) == 0
        assert image_of(pinned, "s_web") == image
        assert warning in capsys.readouterr().err


def test_service_update_to_missing_tag_is_rejected(pinned: ControlServer, capsys: Text) -> None:
    pinned.missing_image_reason = ErrorReason.IMAGE_MISSING
    update = ["service", "update", "-d", "--image", "shop:typo", "s_web"]
    assert main(update) == CommandExitCode.FAILED
    assert "the registry does not have the image shop:typo" in capsys.readouterr().err
    assert image_of(pinned, "s_web") == f"shop:1@{ONE}"
    assert main([*update, "--resolve-image", "never"]) == 0


def test_task_list_warns_when_tasks_run_different_images(served: ControlServer, capsys: Text) -> None:
    assert main(["service", "create", "-d", "--name", "web", "--replicas", "2", "none:1"]) == 0
    for digit, task in zip("12", tuple(served.state.tasks.values()), strict=True):
        served.set_task(task, TaskState.RUNNING, message=f"started, image {digit * 12}")
    capsys.readouterr()
    assert main(["service", "ps", "web"]) == 0
    assert "tasks of web run different images: none:1 (111111111111) × 1, " in capsys.readouterr().err
    assert main(["service", "ps", "-q", "web"]) == 0
    assert not capsys.readouterr().err


# -- the docker command


@pytest.mark.skipif(shutil.which("docker") is None, reason="the docker command is not installed (docker.io)")
def test_docker_cli_resolves_digest_through_cluster(tmp_path: Path) -> None:
    web = WebHarness(tmp_path)
    try:
        web.server.registry = {"reg.example:5000/team/shop:1": RegistryImage(digest=ONE, platforms=(AMD,))}
        args = ("service", "create", "-d", "--name", "web", "reg.example:5000/team/shop:1")
        assert not web.docker(*args).stderr
        assert image_of(web.server) == f"reg.example:5000/team/shop:1@{ONE}"
        assert spec_of(web.server).task.placement.platforms == (AMD,)
        stderr = web.docker("service", "create", "-d", "--name", "other", "reg.example:5000/none:1").stderr
        assert "could not be accessed on a registry" in stderr
    finally:
        web.close()
