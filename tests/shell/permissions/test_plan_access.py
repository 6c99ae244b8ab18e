"""A plan lists what a repository requests, and gives no operator's volume to an admin-only service."""

from __future__ import annotations

import json
from collections import deque
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import deploy_stack
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT, CheckDeploymentReply, ExposedVolume
from swarmbus.kit.model.objects import EngineDescription, Extension, HeldVolume, LocalVolume
from swarmbus.kit.model.security.users import KIND_SPEC
from swarmbus.kit.model.specs import Annotations, SecretSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.persistent_paths import build_mount
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.admin_only import list_volume_warnings
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.planning.plan import format_access
from swarmbus.releases.workflows.planning.planner import plan_stack
from swarmbus.releases.workflows.stack.options import DeployOptions, load_stack
from tests.shell.applications.test_app_variables import deploy, with_client
from tests.shell.applications.test_app_variables import server as server
from tests.shell.permissions.test_sensitive_markers import run_manager
from tests.support.components.user_requests import OPERATOR, build_account
from tests.support.fakes.control_server import ControlServer
from tests.support.inputs.source_apps import write_files
from tests.support.running import run_async

CLONED = """
include: [../included.yaml]
services:
  web: {x-driver: process, user: root, command: serve, environment: [MARK], env_file: inside.env, secrets: [main, f]}
  api:
    extends: {file: ../base.yaml, service: base}
    env_file: linked.env
    ports: ["8080:80", "127.0.0.1:8081:81"]
    volumes: ["/etc:/host:ro", "own:/own", "other:/other"]
    networks: [shared]
secrets: {main: {external: true}, f: {file: ../outside.txt}}
volumes: {own: {}, other: {name: blog_data}}
networks: {shared: {external: true}}
"""
EXPECTED = {
    "! new host access of shop_web: driver process, user root",
    "! new external secret of shop_web: main",
    "! new host access of shop_api: mount of /etc",
    "! new external network of shop_api: shared",
    "! new external volume of shop_api: blog_data",
    "! new public port of shop_api: 8080:80/tcp",
    "! new outside file: ../base.yaml, ../included.yaml, ../outside.txt, ../private.env",
    "! new shell variable: INDIRECT, MARK",
}
PLAIN = "services: {db: {image: db, volumes: ['data:/data']}}\nvolumes: {data: {}}"
PRIVILEGED = PLAIN.replace("['data", "['/srv:/srv', 'data")
OPTIONS: dict[str, Any] = {"resolve_image": "never", "wait": False}


def test_every_form_of_plan_lists_access(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*arguments: str) -> str:
        assert main(["stack", *arguments, "--resolve-image=never", "-c", str(tmp_path / "repo/c.yaml"), "shop"]) == 0
        return "".join(capsys.readouterr())

    files = dict.fromkeys(("base.yaml", "included.yaml"), "services: {base: {image: base}}")
    files |= {
        "repo/c.yaml": CLONED,
        "repo/inside.env": "A=$INDIRECT",
        "outside.txt": "hidden",
        "private.env": "B=hidden",
    }
    write_files(tmp_path, files)
    (tmp_path / "repo/linked.env").symlink_to("../private.env")
    for name in ("MARK", "INDIRECT"):
        monkeypatch.setenv(name, "hidden")
    with_client(lambda client: client.secrets.create(SecretSpec(annotations=Annotations(name="main"), data=b"a")))
    assert main(["network", "create", "shared"]) == 0
    capsys.readouterr()
    plan, _ = json.JSONDecoder().raw_decode(run("plan", "--json"))
    assert ("external secret", "main", True) in [(x["kind"], x["name"], x["is_new"]) for x in plan["access"]]
    assert {*json.JSONDecoder().raw_decode(run("plan", "--for-dashboard"))[0]["lines"]} >= EXPECTED
    for text in (run("plan"), run("plan", "--format=markdown").partition("<details>")[0], run("deploy", "-d")):
        assert {line for line in text.splitlines() if line.startswith("! new")} == EXPECTED
        assert "hidden" not in text
    assert "! new" not in run("deploy", "-d")


def test_outside_build_inputs_are_listed(server: ControlServer, tmp_path: Path) -> None:
    write_files(tmp_path, {"repo/a": "", "home/key": ""})
    (tmp_path / "repo/link").symlink_to("../home")
    text = """services:
      a: {build: {context: link, dockerfile: ../repo/a}}
      b: {x-driver: process, command: serve, build: {context: ., x-include: [link/key]}}
      c: {build: {context: ., dockerfile: ../Dockerfile}}
    """
    sources, options = [(str(tmp_path / "repo/c.yaml"), text)], DeployOptions(name="shop")
    file = with_client(lambda client: load_stack(Context(client, CallbackReporter(None)), sources, options))
    assert file.outside_paths == ("../Dockerfile", "../home", "../home/key")


@pytest.mark.parametrize("is_public", [True, False])
def test_plan_lists_database_only_if_public(server: ControlServer, is_public: bool) -> None:
    async def plan(client: Any) -> list[str]:
        database = {"x-database": {"engine": "valkey", "public": is_public}}
        text = json.dumps(
            {"services": {"db": database, "web": {"x-driver": "process", "command": "a", "depends_on": ["db"]}}}
        )
        context, options = Context(client, CallbackReporter(None)), DeployOptions(name="shop")
        return format_access((await plan_stack(context, await load_stack(context, [("a", text)], options), options))[1])

    node, engine = (
        server.state.nodes[server.node],
        EngineDescription(plugins=CAPABILITIES.encode(frozenset(NodeCapability))),
    )
    description = replace(
        node.description,
        engine=engine,
        drivers=("process",),
        platform=replace(node.description.platform, architecture="x86_64"),
    )
    server.commit(build_update_op(replace(node, description=description)))
    assert [each.partition(":")[0] for each in with_client(plan)[1:]] == ["! new public port of shop_db"] * is_public


def test_redeployment_prints_only_new_access(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:

            async def run(tag: str, variables: str) -> list[str]:
                events: list[Any] = []
                text = f"services: {{web: {{image: 'web:$TAG', ports: ['90:80'], environment: [{variables}]}}}}"
                await deploy_stack(
                    manager.client,
                    content=text,
                    name="blog",
                    environment={"TAG": tag, "KEY": "k"},
                    progress=events.append,
                    **OPTIONS,
                )
                return [each.message for each in events if each.message.startswith("! new")]

            assert len(await run("1", "")) == 2
            assert await run("2", "") == []
            assert await run("3", "KEY") == ["! new shell variable: KEY"]

    run_async(scenario())


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_operators_volume_needs_confirmation_even_in_dry_run(tmp_path: Path, name: str) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            await manager.client.resources.create(build_account(OPERATOR).spec)
            await deploy_stack(manager.client, content=PLAIN, name="blog", **OPTIONS)
            options = {"content": PRIVILEGED.replace("{db:", f"{{{name}:"), "name": "blog", "prune": True, **OPTIONS}
            for dry_run in (True, False):
                with pytest.raises(FailedPrecondition, match="blog_data, which an operator"):
                    await deploy_stack(manager.client, dry_run=dry_run, **options)
            await deploy_stack(manager.client, drop_settings=True, **options)
            options["content"] = options["content"].replace("image: db", "image: newer")
            assert (await deploy_stack(manager.client, dry_run=True, **options)).changes

    run_async(scenario())


@pytest.mark.parametrize("labels", [{}, {STACK_LABEL: "blog"}])
def test_leader_names_operators_volume_for_single_service(tmp_path: Path, labels: dict[str, str]) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            client, context = manager.client, Context(manager.client, CallbackReporter(None))
            await client.resources.create(build_account(OPERATOR).spec)
            await client.secrets.create(SecretSpec(annotations=Annotations(name="backup-key"), data=b"x"))
            text = "services: {db: {image: db, secrets: [backup-key]}}\nsecrets: {backup-key: {external: true}}"
            await deploy_stack(client, content=text, name="model", **OPTIONS)
            # Only the leader's rule covers a system secret.
            container = replace(
                (await client.services.get("model_db")).spec.task.container, mounts=(build_mount("blog", "/data"),)
            )
            new = ServiceSpec(
                annotations=Annotations(name="blog_db", labels=labels),
                task=TaskSpec(driver="docker", container=container),
            )
            old = replace(new, task=replace(new.task, container=replace(container, secrets=())))
            await client.services.create(old)
            assert await list_volume_warnings(context, old, old) == []
            (warning,) = await list_volume_warnings(context, new, old)
            assert f"volume {container.mounts[0].source}, which an operator" in warning
            await client.services.update("blog_db", lambda _: new)
            assert await list_volume_warnings(context, new, new) == []

    run_async(scenario())


@pytest.mark.parametrize("is_check_rejected", [False, True])
def test_service_commands_warn_about_operators_volume(
    server: ControlServer, capsys: pytest.CaptureFixture[str], is_check_rejected: bool
) -> None:
    deploy(PLAIN, **OPTIONS)
    server.commit(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(OPERATOR)))
    exposed = ExposedVolume(name="shop_data", service="shop_db", privilege="mounts /srv", is_known=True)
    server.check_reply = CheckDeploymentReply(exposed_volumes=(exposed,))
    if is_check_rejected:
        server.fail_before[CHECK_DEPLOYMENT.name] = deque([FailedPrecondition("rejected")] * 2)
    bind = "type=bind,src=/srv,dst=/srv"
    for arguments in (
        f"update -d --mount-add {bind} shop_db",
        f"create -d --no-resolve-image --name copy --mount {bind} --mount src=shop_data,dst=/data db",
    ):
        assert main(["service", *arguments.split()]) == 0
        assert "volume shop_data, which an operator" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["", "shop_persistent-files"])
def test_unused_persistent_volume_needs_confirmation(server: ControlServer, name: str) -> None:
    mount = build_mount("shop", "/srv/media")
    mount = replace(mount, source=name or mount.source)
    text = f"services: {{web: {{image: web, volumes: ['/etc:/host', 'kept:{mount.target}']}}}}\n"
    text += f"volumes: {{kept: {{name: {mount.source}}}}}"
    server.commit(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(OPERATOR)))
    exposed = ExposedVolume(name=mount.source, service="shop_web", privilege="mounts /etc", is_known=False)
    server.check_reply = CheckDeploymentReply(exposed_volumes=(exposed,))
    deploy(text, dry_run=True, **OPTIONS)  # The volume doesn't exist yet.
    server.commit(create(LocalVolume(id="v", node_id=server.node, held=HeldVolume(name=mount.source))))
    with pytest.raises(FailedPrecondition, match=f"{mount.source}, which an operator"):
        deploy(text, **OPTIONS)
    deploy(text, drop_settings=True, **OPTIONS)
