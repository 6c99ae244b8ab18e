"""A redeployment keeps access controls, and gives an admin-only service nothing that an operator could have written."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client, Replicated, deploy_directory, deploy_stack
from swarmbus.cli.swarmctl import main
from swarmbus.features.volume_backups.records import KEY as BACKUP_KEY
from swarmbus.kit.errors import Conflict, ErrorReason, FailedPrecondition, PermissionDenied
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.security.secret_fingerprints import FINGERPRINT, compute_fingerprint, with_rejected_fingerprint
from swarmbus.kit.model.security.users import KIND_SPEC
from swarmbus.kit.model.specs import Annotations, ConfigSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.workloads.app_variables import GENERATED_LABEL, PROGRAM
from swarmbus.kit.state.transaction import create
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.shell.applications.test_app_variables import deploy, effective_env, env, store, with_client
from tests.shell.applications.test_app_variables import server as server
from tests.shell.permissions.test_sensitive_markers import run_manager
from tests.support.components.user_requests import OPERATOR, build_account
from tests.support.fakes.control_server import ControlServer
from tests.support.simulated.convergence import a_node
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import eventually

PLANTED, OWN = "ab" * 32, "cd" * 32
HOST_ACCESS = {"cap_add": ["SYS_ADMIN"]}
NATIVE = {"x-driver": "process", "command": "serve", "image": ""}
ALLOW = "swarmbus.ingress.80.allow"


def process(key: str = "", labels: dict[str, str] | None = None, **settings: Any) -> dict[str, Any]:
    labels = {PROGRAM: "here", **({GENERATED_LABEL: "KEY"} if key else {}), **(labels or {})}
    service = {"image": "web:1", "environment": key and {"KEY": key}, "deploy": {"labels": labels}, **settings}
    return {name: value for name, value in service.items() if value}


def deploy_services(secrets: Any = None, *, drops: bool = False, **services: Any) -> str:
    """Deploy a stack, and return the messages."""
    messages: list[str] = []
    content = json.dumps({"services": services, "secrets": secrets or {}})
    options = {"resolve_image": "never", "wait": False, "drop_settings": drops}
    deploy(content, progress=lambda event: messages.append(event.message), **options)
    return "\n".join(messages)


async def deploy_blog(client: Client, *, drops: bool = False, **file: Any) -> None:
    content = json.dumps(file)
    await deploy_stack(client, content=content, name="blog", resolve_image="never", wait=False, drop_settings=drops)


def get_spec(server: ControlServer) -> ServiceSpec:
    return server.state.find_service_by_name("shop_web").spec


def update(*flags: str) -> None:
    assert main(["service", "update", "--detach", *flags, "shop_web"]) == 0


@pytest.mark.parametrize("source", ["web", "other"])
@pytest.mark.parametrize("privilege", [HOST_ACCESS, {"secrets": [BACKUP_KEY]}])
def test_admin_must_choose_generated_secret_when_service_becomes_admin_only(
    server: ControlServer, source: str, privilege: dict[str, Any]
) -> None:
    with_client(lambda client: client.secrets.create(SecretSpec(annotations=Annotations(name=BACKUP_KEY), data=b"a")))
    secrets = {BACKUP_KEY: {"external": True}}
    deploy_services(**{source: process(PLANTED)})
    with pytest.raises(FailedPrecondition, match="KEY"):
        deploy_services(secrets, web=process(**privilege))
    assert effective_env(server, f"shop_{source}") == {"KEY": PLANTED}
    assert env("set", f"KEY={OWN}") == 0
    deploy_services(secrets, web=process(**privilege))
    assert get_spec(server).task.container.env == (f"KEY={OWN}",)


def test_admin_only_service_keeps_own_generated_secret_despite_planted_sibling(server: ControlServer) -> None:
    deploy_services(web=process(OWN, **HOST_ACCESS), first=process(PLANTED))
    deploy_services(web=process(**HOST_ACCESS), worker=process(**HOST_ACCESS))
    assert effective_env(server) == effective_env(server, "shop_worker") == {"KEY": OWN}


@pytest.mark.parametrize("planted", [process(PLANTED), process(environment={"KEY": PLANTED})])
def test_app_json_does_not_copy_planted_secret(server: ControlServer, tmp_path: Path, planted: Any) -> None:
    deploy_services(web=planted)
    (tmp_path / "stack.yaml").write_text(json.dumps({"services": {"web": process(**HOST_ACCESS)}}))
    (tmp_path / "app.json").write_text('{"env": {"KEY": {"generator": "secret"}}}')
    with pytest.raises(FailedPrecondition, match="KEY"):
        with_client(lambda client: deploy_directory(client, tmp_path, name="shop", dry_run=True))


def test_service_that_becomes_admin_only_keeps_no_digest_or_login(server: ControlServer) -> None:
    def add_login(spec: ServiceSpec) -> ServiceSpec:
        return replace(spec, task=replace(spec.task, container=replace(spec.task.container, registry_auth=PLANTED)))

    deploy_services(web=process(image=f"web:1@sha256:{PLANTED}"))
    with_client(lambda client: client.services.update("shop_web", add_login))
    assert "shop_web becomes admin-only" in deploy_services(web=process(**HOST_ACCESS))
    assert PLANTED not in repr(get_spec(server))
    assert not get_spec(server).task.container.registry_auth


@pytest.mark.parametrize("port", ["8080:80", "8081:80", "8080:81"])
@pytest.mark.parametrize(
    "flags",
    [
        ("--label-add", f"{ALLOW}=10.0.0.0/8"),
        ("--label-add", "swarmbus.ingress.80.address=127.0.0.1"),
        ("--publish-rm", "80", "--publish-add", "published=8080,target=80,maintenance"),
    ],
)
def test_deploy_rejects_dropping_manual_access_control(server: ControlServer, port: str, flags: Any) -> None:
    deploy_services(web=process(ports=["8080:80"]))
    update(*flags)
    protected = get_effective_ports(get_spec(server))
    assert env("set", "A=b") == 0
    with pytest.raises(FailedPrecondition, match="on port 80 of shop_web"):
        deploy_services(web=process(ports=[port]))
    assert get_effective_ports(get_spec(server)) == protected
    deploy_services(web=process())  # Closing the port exposes nothing.


def test_stack_file_can_adopt_access_control_and_remove_it_only_with_flag(server: ControlServer) -> None:
    deploy_services(web=process(ports=["80"]))
    update("--label-add", f"{ALLOW}=10.0.0.0/8")
    deploy_services(web=process(ports=[{"target": 80, "x-ingress": {"allow": "10.0.0.0/8"}}]))
    with pytest.raises(FailedPrecondition, match=r"would remove allow=10\.0\.0\.0/8"):
        deploy_services(web=process(ports=["80"]))
    assert "removes allow=10.0.0.0/8" in deploy_services(web=process(ports=["80"]), drops=True)


@pytest.mark.parametrize("login", [{"basic-auth": "users"}, {"forward-auth": "shop_login:80/$a"}])
def test_procfile_keeps_access_controls(
    login: dict[str, str],
    server: ControlServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    users = SecretSpec(annotations=Annotations(name="users"), data=b"ana:$2y$05$" + b"a" * 53)
    with_client(lambda client: client.secrets.create(users))
    deploy_services(web=process(ports=["80"], **NATIVE), login=process(ports=["80"]))
    options = {"allow": "10.0.0.0/8,192.168.0.0/16", **login}
    update(*(f"--label-add=swarmbus.ingress.80.{name}={value}" for name, value in options.items()))
    (tmp_path / "Procfile").write_text("web: serve\n")
    monkeypatch.chdir(tmp_path)
    capsys.readouterr()
    assert main(["deploy", "--print", "--name", "shop"]) == 0
    source = str(tmp_path / "compose.yaml"), capsys.readouterr().out
    (web,) = parse_stack_files([source], "", {}, reader=LOCAL_FILES).services
    assert [format_access_options(each.ingress) for each in get_effective_ports(web)] == [options]


def test_stack_file_can_remove_own_access_control_after_manual_scaling(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            for labels in {ALLOW: "10.0.0.0/8"}, {}:
                await deploy_blog(manager.client, services={"web": process(labels=labels, ports=["80"])}, drops=True)
                web = await manager.client.services.update(
                    "blog_web", lambda spec: replace(spec, mode=Replicated(replicas=2))
                )
                assert (ALLOW in web.spec.annotations.labels) == bool(labels)

    run_in_virtual_time(scenario())


@pytest.mark.parametrize("flags", [("--replicas", "2"), ("--label-add", f"{ALLOW}=10.1.0.0/16")])
def test_stack_file_can_change_access_control_without_history(server: ControlServer, flags: Any) -> None:
    deploy_services(web=process(labels={ALLOW: "10.0.0.0/8"}, ports=["80"]))
    update(*flags)
    output = deploy_services(web=process(labels={ALLOW: "10.2.0.0/16"}, ports=["80"]))
    assert "changes allow=" in output
    assert "to 10.2.0.0/16" in output


def test_stack_file_can_edit_manual_access_control_but_not_revert_it(tmp_path: Path) -> None:
    def restrict(spec: ServiceSpec) -> ServiceSpec:
        labels = {**spec.annotations.labels, ALLOW: "10.1.0.0/16"}
        return replace(spec, annotations=replace(spec.annotations, labels=labels))

    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:

            async def allow(network: str) -> None:
                await deploy_blog(manager.client, services={"web": process(labels={ALLOW: network}, ports=["80"])})

            await allow("10.0.0.0/8")
            await manager.client.services.update("blog_web", restrict)
            with pytest.raises(FailedPrecondition, match="allow="):
                await allow("10.0.0.0/8")
            await allow("10.1.0.0/16")  # This changes nothing, so the last deployed spec stays the same.
            await allow("10.2.0.0/16")

    run_in_virtual_time(scenario())


def test_change_of_driver_does_not_drop_access_control(server: ControlServer) -> None:
    deploy_services(web=process(labels={ALLOW: "10.0.0.0/8"}, ports=["80"]))
    with pytest.raises(FailedPrecondition, match="allow="):
        deploy_services(web=process(ports=["80"], **NATIVE))


def test_login_service_of_admin_only_service_keeps_nothing_from_operators(server: ControlServer) -> None:
    def guarded(login: str, **settings: Any) -> dict[str, Any]:
        ingress = {"forward-auth": f"shop_{login}:80/"}
        return {"image": "web:1", "ports": [{"target": 80, "x-ingress": ingress}], **settings}

    services = {"panel": guarded("gate", **HOST_ACCESS), "gate": guarded("web"), "web": process(ports=["80"])}
    deploy_services(web=process(PLANTED, ports=["80"]))
    with pytest.raises(FailedPrecondition, match="KEY"):
        deploy_services(**services)
    with_client(lambda client: store(client, is_admin=False, KEY=PLANTED))
    with pytest.raises(PermissionDenied, match="KEY"):
        deploy_services(**services)
    assert env("set", f"KEY={OWN}") == 0
    assert "shop_web becomes admin-only" in deploy_services(**services)
    assert PLANTED not in repr(get_spec(server))
    assert "admin-only" not in deploy_services(**services)


@pytest.mark.parametrize("stacks", [(), ("sh*",), ("other",)])
def test_service_that_operator_can_change_does_not_become_login_service(server: ControlServer, stacks: Any) -> None:
    with_client(lambda client: client.extensions.create(KIND_SPEC))
    with_client(lambda client: client.resources.create(build_account(replace(OPERATOR, stacks=stacks)).spec))
    login = {"image": "web:1", "ports": ["80"]}
    panel = {**login, "ports": [{"target": 80, "x-ingress": {"forward-auth": "shop_web:80/"}}], **HOST_ACCESS}
    deploy_services(web=login)
    if stacks != ("other",):
        with pytest.raises(FailedPrecondition, match="shop_web cannot become the login service"):
            deploy_services(web=login, panel=panel)
        assert server.state.find_service_by_name("shop_panel") is None
        assert main(["service", "rm", "shop_web"]) == 0
    deploy_services(web=login, panel=panel)
    deploy_services(web={**login, "image": "web:2"}, panel=panel)


def test_secret_and_config_that_become_admin_only_get_data_from_file(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            client, payloads = manager.client, {"key": {"content": OWN}}
            labels = {FINGERPRINT: compute_fingerprint(OWN.encode(), b"salt")}
            planted = Annotations(name="blog_key", labels=with_rejected_fingerprint(labels, OWN.encode(), "salt"))
            await client.secrets.create(SecretSpec(annotations=planted, data=PLANTED.encode()))
            await client.configs.create(ConfigSpec(annotations=planted, data=PLANTED.encode()))
            for privilege, version in ({}, 1), (HOST_ACCESS, 2), (HOST_ACCESS, 2):
                web = process(secrets=["key"], configs=["key"], **privilege)
                await deploy_blog(client, services={"web": web}, secrets=payloads, configs=payloads)
                container = (await client.services.get("blog_web")).spec.task.container
                assert (await client.secrets.get(container.secrets[0].secret_id)).number == version
                assert (await client.configs.get(container.configs[0].config_id)).spec.data == OWN.encode()

    run_in_virtual_time(scenario())


def test_login_services_are_created_after_services_that_protect_them(server: ControlServer) -> None:
    def guarded_by(login: str) -> dict[str, Any]:
        return {"image": "web:1", "ports": [{"target": 80, "x-ingress": {"forward-auth": f"shop_{login}:80/"}}]}

    deploy_services(a={"image": "web:1", "ports": ["80"]}, b=guarded_by("a"), c={**guarded_by("b"), **HOST_ACCESS})
    assert [each.name for each in server.state.services.values()] == ["shop_c", "shop_b", "shop_a"]


def test_deployment_fails_if_secret_is_rotated_before_it_is_protected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            client, file = manager.client, {"secrets": {"key": {"content": OWN}}}
            web = {"image": "a", "x-driver": "fake"}
            tool = {"image": "a", "secrets": ["key"], "deploy": {"replicas": 0}, **HOST_ACCESS}
            content = json.dumps({"services": {"tool": tool, "web": web}, **file})
            deploying = asyncio.create_task(deploy_stack(client, content=content, name="blog", resolve_image="never"))
            await eventually(lambda: manager.swarm.running("blog_web"))
            await client.secrets.rotate("blog_key", b"planted")
            with pytest.raises(Conflict, match="rotated by another client"):
                await deploying

    run_in_virtual_time(scenario())


def test_procfile_keeps_resources_that_percentage_targets_refer_to(
    server: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    deploy_services(web=process(ports=["80"], **NATIVE))
    update("--replicas=1..3", "--target=cpu=50%", "--target=memory=80%", "--reserve-cpu=0.1", "--limit-memory=300m")
    (tmp_path / "Procfile").write_text("web: serve\n")
    monkeypatch.chdir(tmp_path)
    capsys.readouterr()
    assert main(["deploy", "--print", "--name", "shop"]) == 0
    source = str(tmp_path / "compose.yaml"), capsys.readouterr().out
    (web,) = parse_stack_files([source], "", {}, reader=LOCAL_FILES).services
    assert web.task.resources == get_spec(server).task.resources


def test_missing_tag_stops_deployment_before_any_change(server: ControlServer) -> None:
    server.registry, server.missing_image_reason = {}, ErrorReason.IMAGE_MISSING
    content = json.dumps({"services": {"web": {"image": "web:typo"}}, "secrets": {"key": {"content": "a"}}})
    with pytest.raises(FailedPrecondition, match="the registry does not have the image web:typo"):
        deploy(content, wait=False)
    assert not any((server.state.services, server.state.secrets, server.state.networks))
    deploy(content, wait=False, resolve_image="never")
    deploy(content, wait=False)  # The service already has this image, so the nodes may have it.


def test_service_create_takes_protected_port_only_if_flag_requests_it(
    server: ControlServer, capsys: pytest.CaptureFixture[str]
) -> None:
    server.commit(create(a_node("rootless")))
    command = ["service", "create", "--detach", "--label=com.docker.stack.namespace=shop", "--publish=8080:80"]
    program = ["--driver=process", "--", "serve"]
    assert main([*command, "--name=shop_old", f"--label={ALLOW}=10.0.0.0/8", *program]) == 0
    assert "clients can bypass the access controls of shop_old" in capsys.readouterr().err
    assert main(["service", "rm", "shop_old"]) == 0
    assert main([*command, "--name=shop_new", *program]) == 1
    assert "confirm the removal with --drop-settings" in capsys.readouterr().err
    assert main([*command, "--name=shop_new", "--drop-settings", *program]) == 0


def test_service_update_removes_protection_only_if_flag_requests_it(server: ControlServer) -> None:
    deploy_services(web=process(ports=["8080:80"]))
    update("--publish-add", "published=8080,target=80,maintenance", "--label-add", f"{ALLOW}=10.0.0.0/8")
    assert main(["service", "update", "--detach", "--publish-add", "8080:80", "shop_web"]) == 1
    assert main(["service", "rollback", "--detach", "shop_web"]) == 1
    update("--label-rm", ALLOW)
    assert [format_access_options(x.ingress) for x in get_effective_ports(get_spec(server))] == [
        {"maintenance": "true"}
    ]
    update("--publish-add", "8080:80", "--drop-settings")
    update("--label-add", f"{ALLOW}=10.0.0.0/8")
    assert main(["service", "rollback", "--detach", "--drop-settings", "shop_web"]) == 0
    assert [format_access_options(x.ingress) for x in get_effective_ports(get_spec(server))] == [{}]
