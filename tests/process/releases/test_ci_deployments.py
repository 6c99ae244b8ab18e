"""Tests a CI system with a credential for its stack, using the remote API and HTTP as its scripts would."""

from __future__ import annotations

import json
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from swarmbus import BlockingClient, SwarmError, deploy_stack
from swarmbus.client.credential import read_credential
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, NetworkSpec, SecretSpec
from swarmbus.kit.model.stacks import SHARED_LABEL
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.waiting import scaled, wait_until

FILE = """
services:
  web:
    x-driver: fake
    image: {image}
    environment: [COLOUR={colour}]
    secrets: [key, lent]
    networks: [default, proxy]
    depends_on: [db]
  db: {{x-driver: fake, image: db, volumes: ["data:/data"]}}
secrets:
  key: {{file: ./key}}
  lent: {{external: true}}
networks:
  proxy: {{external: true}}
volumes: {{data: {{}}}}
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SwarmNode, str]]:
    with Swarm(tmp_path_factory.mktemp("ci"), timers=SHORT_CRASH_WATCH) as swarm:
        address = free_remote_api()
        node = swarm.start("n1", "--listen-http", address)
        shared = {SHARED_LABEL: "site,shop"}
        with node.client() as admin:
            admin.secrets.create(SecretSpec(annotations=Annotations(name="lent", labels=shared), data=b"x"))
            admin.networks.create(NetworkSpec(annotations=Annotations(name="proxy", labels=shared)))
        yield node, address


def test_ci_credential_deploys_updates_and_removes_its_stack(node: tuple[SwarmNode, str], tmp_path: Path) -> None:
    credential = tmp_path / "ci.credential"
    node[0].swarmctl("user", "create", "ci", "--role", "operator", "--stack", "site", "--output", str(credential))
    assert credential.stat().st_mode & 0o777 == 0o600
    assert read_credential(credential.read_bytes(), "file").stacks == ("site",)
    (tmp_path / "key").write_text("first")
    file = tmp_path / "stack.yaml"

    def ci(*args: str, code: int = 0) -> str:
        done = run_swarmctl("-s", str(credential), *args, timeout_s=60.0)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def deploy(image: str, color: str, subcommand: str = "deploy", name: str = "site", code: int = 0) -> str:
        file.write_text(FILE.format(image=image, colour=color))
        return ci("stack", subcommand, "--compose-file", str(file), "--resolve-image", "never", name, code=code)

    planned = deploy("web:1", "red", "plan")
    assert "create service site_web" in planned
    assert "cannot predict the effect on tasks" in planned
    assert "no tasks affected" not in planned
    assert "converged" in deploy("web:1", "red")
    assert "nothing to do" in deploy("web:1", "red", "plan")
    (tmp_path / "key").write_text("second")
    assert "site_key" in deploy("web:2", "blue")
    assert {"site_web.1", "site_db.1"} <= set(ci("stack", "ps", "site").split())
    ci("service", "scale", "site_web=2")
    node[0].swarmctl("quota", "set", "si*", "--tasks", "3")
    assert ci("quota", "ls").split()[4:8] == ["si*", "tasks", "3", "3"]
    assert "tasks would be 4 (limit 3, in use 3) for si*" in ci("service", "scale", "site_web=3", code=1)
    ci("quota", "rm", "si*", code=7)
    node[0].swarmctl("quota", "rm", "si*")
    ci("service", "update", "--env-add", "MORE=1", "site_web")
    ci("service", "rollback", "site_web")
    ci("service", "why", "site_web", code=2)  # this subcommand doesn't exist, because `why` is a top-level command
    ci("why", "site_web")
    assert "user ci on" in ci("history", "site_web")
    assert "user ci on" in node[0].swarmctl("events", "--since", "1h", "--no-follow")
    assert "is not in the stack site" in deploy("web:1", "red", "plan", "shop", code=2)
    assert "is not in the stack site" in deploy("web:1", "red", name="shop", code=2)
    ci("stack", "rm", "site")
    assert "site_" not in ci("service", "ls") + ci("secret", "ls") + ci("network", "ls")
    assert {"lent", "proxy"} <= set((node[0].swarmctl("secret", "ls") + node[0].swarmctl("network", "ls")).split())
    wait_until(lambda: "within the hour" in node[0].swarmctl("user", "ls"), "the activity of user ci is recorded")


def test_user_scoped_to_stack_pattern_can_create_and_remove_preview_environments(
    node: tuple[SwarmNode, str], tmp_path: Path
) -> None:
    credential, file = tmp_path / "previews.credential", tmp_path / "stack.yaml"
    node[0].swarmctl("user", "create", "previews", "--role", "operator", "--stack", "pr-*", "-o", str(credential))
    file.write_text("services: {web: {x-driver: fake, image: x, volumes: ['data:/data']}}\nvolumes: {data: {}}")

    def ci(*args: str) -> str:
        done = run_swarmctl("-s", str(credential), "stack", *args, timeout_s=60.0)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    common = ("--compose-file", str(file), "--resolve-image", "never")
    assert "pr-7_web" in ci("plan", "--format", "markdown", *common, "pr-7")
    for name in ("pr-7", "pr-8"):
        ci("deploy", "--ttl", "1h", *common, name)
    assert {"pr-7", "pr-8"} <= set(ci("ls").split())
    for name in ("pr-7", "pr-8"):
        ci("rm", name)
    assert "pr-" not in ci("ls")


@pytest.mark.parametrize("stacks", [(), ("site",)], ids=str)
def test_stack_file_over_http_cannot_read_or_run_node_files(
    node: tuple[SwarmNode, str], tmp_path: Path, stacks: tuple[str, ...]
) -> None:
    """The node parses the file with its own privileges, and an operator could exec into the task that receives the
    data.
    """
    (tmp_path / "kept").write_text("WORD=zanzibar")
    (tmp_path / "Dockerfile").write_text("FROM scratch")
    with node[0].client() as admin:
        name = f"web-{len(stacks)}"
        token = admin.users.create(name, UserRole.OPERATOR, ttl_s=600, stacks=stacks).token
    service = "services: {web: {image: x, x-driver: fake, %s}}"
    private_file = tmp_path / "kept"
    for file in (
        f"{service % 'secrets: [s]'}\nsecrets: {{s: {{file: {private_file}}}}}",
        f"{service % 'configs: [s]'}\nconfigs: {{s: {{file: {private_file}}}}}",
        service % f"env_file: {private_file}",
        service % f"label_file: {private_file}",
        service % f"env_file: [{{path: {tmp_path}/missing, required: false}}]",
        f"services: {{web: {{extends: {{file: {private_file}, service: web}}}}}}",
        f"services: {{web: {{build: {tmp_path}}}}}",
    ):
        connection = HTTPConnection(node[1], timeout=scaled(60))
        body = json.dumps({"stack": "site", "file": file, "replaces": True})
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        connection.request("POST", "/ui/stack/deploy", body, headers)
        response = connection.getresponse()
        response_text = response.read().decode()
        connection.close()
        assert (response.status, "for a user" in response_text, "zanzibar" in response_text) == (400, True, False), (
            response_text
        )
    with node[0].client() as admin:
        assert not [each for each in (*admin.services.list(), *admin.secrets.list()) if each.name.startswith("site_")]


def test_removed_user_loses_open_http_streams(node: tuple[SwarmNode, str]) -> None:
    """The web process shares one gateway connection among all users, so the gateway can't disconnect a single user's
    key.
    """
    with node[0].client() as admin:
        credential = admin.users.create("eve", UserRole.VIEWER, ttl_s=600)
        headers = {"Authorization": f"Bearer {credential.token}"}
        streams = [HTTPConnection(node[1], timeout=scaled(30)) for _ in range(2)]
        responses = []
        for stream, path in zip(streams, ("/events", "/ui/pictures"), strict=True):
            stream.request("GET", path, headers=headers)
            responses.append(stream.getresponse())
        assert [response.status for response in responses] == [200, 200]
        admin.secrets.create(SecretSpec(annotations=Annotations(name="before"), data=b"x"))
        assert json.loads(responses[0].fp.readline() and responses[0].fp.readline())["Type"] == "secret"
        admin.users.remove("eve")
        admin.secrets.create(SecretSpec(annotations=Annotations(name="after"), data=b"x"))
        assert b"after" not in responses[0].fp.read()
        while responses[1].fp.readline():
            continue  # read until the stream closes
        for stream in streams:
            stream.close()
        connection = HTTPConnection(node[1], timeout=scaled(30))
        connection.request("GET", "/services", headers=headers)
        assert connection.getresponse().status == 401
        connection.close()


def test_plan_and_deploy_fail_without_changes_when_quota_would_be_exceeded(
    node: tuple[SwarmNode, str], tmp_path: Path
) -> None:
    credential, file = tmp_path / "credential", tmp_path / "stack.yaml"
    node[0].swarmctl("user", "create", "team", "--role", "operator", "--stack", "team-*", "--output", str(credential))
    node[0].swarmctl("quota", "set", "team-*", "--tasks", "2")
    node[0].swarmctl("quota", "set", "team-*", "--memory", "1GiB")
    (tmp_path / "key").write_text("x")

    def run(subcommand: str, service: str, replicas: int, *flags: str) -> tuple[int, str]:
        body = f"{{x-driver: fake, image: x, secrets: [key], deploy: {{replicas: {replicas}}}}}"
        file.write_text(f"services: {{{service}: {body}}}\nsecrets: {{key: {{file: ./key}}}}\n")
        done = run_swarmctl("-s", str(credential), "stack", subcommand, "-c", str(file), *flags, "team-1")
        return done.returncode, done.stderr

    for subcommand in ("plan", "deploy"):
        code, errors = run(subcommand, "web", 3)
        assert code == 1
        assert "tasks would be 3 (limit 2, in use 0) for team-*" in errors
    with node[0].client() as admin:
        assert admin.quotas.get("team-*").usage.objects == 0
        assert run("deploy", "web", 2, "--detach")[0] == 0
        assert run("deploy", "renamed", 2, "--detach", "--prune")[0] == 0, "the old service must be removed first"
        assert admin.quotas.get("team-*").usage.tasks == 2


@pytest.mark.parametrize("stacks", [(), ("half",)], ids=["operator", "limited"])
def test_rejected_deployment_changes_nothing(
    node: tuple[SwarmNode, str], tmp_path: Path, stacks: tuple[str, ...]
) -> None:
    credential, limits = tmp_path / "credential", [f"--stack={each}" for each in stacks]
    node[0].swarmctl("user", "create", f"half{len(stacks)}", "--role=operator", *limits, "-o", str(credential))
    fake = "x-driver: fake, image: x"

    def deploy(client: BlockingClient, version: int, more: str = "", **options: Any) -> None:
        content = (
            f"services: {{web: {{{fake}, configs: [conf], secrets: [key], networks: [n{version}]}}, {more}}}\n"
            f"configs: {{conf: {{content: v{version}}}}}\nsecrets: {{key: {{content: v{version}}}}}\n"
            f"networks: {{n{version}: }}"
        )
        deploy_stack(client, content=content, name="half", resolve_image="never", wait=False, **options)

    with node[0].client() as admin, BlockingClient(str(credential)) as user:

        def list_specs() -> list[object]:
            kinds = (admin.services, admin.secrets, admin.configs, admin.networks)
            # Another test's preview can expire meanwhile.
            return [each.spec for kind in kinds for each in kind.list() if not each.name.startswith("pr-")]

        deploy(user, 1)
        before = list_specs()
        port = f"{{{fake}, ports: ['7001:80']}}"
        for client, more, error in (
            (user, "bad: {image: x, volumes: ['/etc/localtime:/etc/localtime:ro']}", "half_bad: .* host access"),
            (user, f"a: {port}, bad: {port}", "half_bad: .* already published"),
            (admin, f"bad: {{{fake}, ports: [{{target: 80, published: 7001, x-ingress: {{host: a.test, tls: auto}}}}]}}", "ACME"),
            (admin, "bad: {x-driver: process, command: run, environment: {API_HOST: web}}", "will not resolve"),
        ):  # fmt: skip
            for dry_run in (True, False):
                with pytest.raises(SwarmError, match=error):
                    deploy(client, 2, more, dry_run=dry_run)
        assert list_specs() == before
