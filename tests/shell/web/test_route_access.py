"""Tests the scope of the dashboard's changes and of ``swarmctl dashboard``, with a real gateway and dispatcher."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.features.dashboard_access.core.service import SERVICE, Site, build_dashboard_spec
from swarmbus.features.dashboard_access.objects import CERTIFICATE_PREFIX
from swarmbus.features.dashboard_access.workflows.publish import publish_dashboard, unpublish_dashboard
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Node, NodeCertificate, NodeStatus, Secret, Service, UpdateStatus
from swarmbus.kit.model.specs import Annotations, ConfigSpec, SecretSpec
from swarmbus.kit.model.states import Role, UpdateState
from swarmbus.kit.state.transaction import create
from swarmbus.operations.context import CallbackReporter, Context
from tests.shell.permissions.test_sensitive_markers import TOKENS, run_manager
from tests.support.components.user_requests import build_spec
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.running import run_async


def test_dashboard_change_applies_only_to_named_stack_and_object(tmp_path: Path) -> None:
    async def scenario() -> None:
        async def send(method: str, path: str, **body: Any) -> Any:
            headers = {"Authorization": f"Bearer {TOKENS['admin']}"}
            async with manager.session.request(method, path, json=body, headers=headers) as response:
                text = await response.text()
                assert response.ok or path.endswith("promote"), text
                return json.loads(text or "{}")

        async def find_user() -> Any:
            return next((each for each in await send("GET", "/ui/people") if each["name"] == "eve"), None)

        async with run_manager(tmp_path) as manager:
            client = manager.client
            certificate = NodeCertificate(certificate=b"pem")
            manager.swarm.write(
                create(Node(id="m", role=Role.MANAGER, remote_addr="127.0.0.1:1", certificate=certificate))
            )
            await send("POST", "/ui/people", name="eve", role="operator", days=1, stacks=["shop"])
            user = await find_user()
            assert (user["role"], user["stacks"]) == ("operator", ["shop"])
            assert user["until"] <= (await client.version()).at + 86400
            await send("POST", "/ui/people/eve", role="viewer", stacks=["blog"], version=user["version"])
            assert [(await find_user())[key] for key in ("role", "stacks")] == ["viewer", ["blog"]]
            await send("DELETE", "/ui/people/eve")
            assert await find_user() is None

            registry = f"127.0.0.1:{free_port()}"
            for stack in ("", "shop"):
                await send("POST", "/ui/registry-logins", registry=registry, stack=stack, username="a", password="b")
            (own,) = (each for each in await client.registries.list() if each.stack)
            await send("POST", "/ui/registry-logins/remove", registry=registry, stack="shop", updated_at=own.updated_at)
            assert [each.stack for each in await client.registries.list()] == [""]

            name = Annotations(name="key")
            secret = await client.secrets.create(SecretSpec(annotations=name, data=b"old"))
            await client.configs.create(ConfigSpec(annotations=name, data=b"old"))
            await send("POST", "/ui/secret/key", data="new")
            assert (await client.secrets.get("key")).id != secret.id
            assert (await client.configs.get("key")).spec.data == b"old"
            reply = await send("POST", "/ui/databases/promote", name="new", replace="old", confirm="new")
            assert "type its name" in reply["message"]

    run_async(scenario())


def test_publishing_protects_key_and_hostname_and_unpublishing_removes_only_dashboard(tmp_path: Path) -> None:
    async def scenario() -> None:
        async def expect_rejection(reason: str) -> None:
            with pytest.raises(FailedPrecondition, match=reason):
                await publish_dashboard(context, site, None, 0.0, allows_catch_all=False)

        async with run_manager(tmp_path) as manager:
            client, site = manager.client, Site("localhost", free_port(), "own", is_automatic=False)
            context = Context(client, CallbackReporter(None))
            for name in ("own", f"{CERTIFICATE_PREFIX}1"):
                spec = SecretSpec(annotations=Annotations(name=name), data=web_certificate("localhost"))
                manager.swarm.write(create(Secret(id=name, spec=spec)))
            await client.services.create(build_spec("shop_any", f"{site.port},sni=*"))
            await expect_rejection("shop_any serves every hostname, so it could")
            manager.swarm.write(create(Node(id="near", role=Role.WORKER, status=NodeStatus(addr="127.0.0.1"))))
            await expect_rejection("could impersonate it")
            previous = build_spec("shop_tls", "8443,host=a.test,tls-secret=own")
            current = replace(service_spec("shop_tls", image="a"), annotations=previous.annotations)
            manager.swarm.write(
                create(
                    Service(
                        id="tls",
                        spec=current,
                        previous_spec=previous,
                        update_status=UpdateStatus(state=UpdateState.PAUSED),
                    )
                )
            )
            await expect_rejection("workers can get secret own")

            await client.sessions.redeem((await client.sessions.create_link("viewer")).code)
            assert await unpublish_dashboard(context) == (False, 1)
            before = {each.name for each in await client.services.list()}
            await client.services.create(build_dashboard_spec(SERVICE, site, "c", ()))
            assert await unpublish_dashboard(context) == (True, 0)
            assert {each.name for each in await client.services.list()} == before
            assert {each.name for each in await client.secrets.list()} == {"own", "shop_key"}

    run_async(scenario())
