"""Tests the verdicts in the previews of the dashboard's forms, with a real gateway and dispatcher."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from swarmbus import QuotaLimits, service_spec
from swarmbus.features.volume_backups.records import POLICIES_KIND
from swarmbus.kit.model.objects import Resource, Service
from swarmbus.kit.model.ownership import OWNER_LABEL
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.security.users import User, UserRole, build_user_token, encode_user_resource, hash_token
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.stacks import DEPLOYED_LABEL, STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.state.transaction import create
from tests.shell.permissions.test_sensitive_markers import TOKENS, has_marker, run_manager
from tests.support.running import run_async


def test_previews_have_leader_verdict_and_true_effect_of_removal(tmp_path: Path) -> None:
    tokens = {**TOKENS, "operator": build_user_token(b"o" * 32)}

    async def scenario() -> None:
        async def post(path: str, user: str = "admin", version: str = "", **changes: Any) -> Any:
            body, headers = {"version": version, "changes": changes}, {"Authorization": f"Bearer {tokens[user]}"}
            async with manager.session.post(f"/ui/{path}", json=body, headers=headers) as response:
                assert response.status != 500
                assert user in {"admin", "operator"} or not has_marker(await response.text())
                return await response.json()

        async with run_manager(tmp_path) as manager:
            digest = hash_token(tokens["operator"])
            user = User(
                name="op",
                role=UserRole.OPERATOR,
                stacks=("shop",),
                public_key=b"o" * 32,
                ends_at=4e9,
                token_digest=digest,
            )
            manager.swarm.write(create(Resource(id="op", spec=encode_user_resource(user))))
            for name, labels, effect in (
                ("kept", {RETAINED_LABEL: "true"}, "because it is retained"),
                ("owned", {OWNER_LABEL: f"{POLICIES_KIND}:owned"}, "backup policy, which is removed with it"),
                ("blog_web", {STACK_LABEL: "blog", DEPLOYED_LABEL: "x", PROGRAM: "x"}, "release history of blog"),
            ):
                manager.swarm.write(create(Service(id=name, spec=service_spec(name, image="a", labels=labels))))
                assert effect in await manager.get("admin", f"/ui/service/{name}/removal")
            assert "part of a backup policy" in (await post("plan/service/owned", image="b"))["problem"]

            new = {"image": "a", "reach": "port", "ports": [{"cells": ["8080", "80", "tcp"]}]}
            assert "already published" in (await post("plan/service", name="new", **new))["problem"]
            assert "already exists" in (await post("plan/service", name="kept", image="a"))["problem"]
            database = {
                "name": "db",
                "image": "postgres:17",
                "volumes": [{"cells": ["db", "/var/lib/postgresql/data"]}],
            }
            await post("form/service", **database)
            assert "volume db" in (await post("plan/service/db", replicas="2"))["problem"]
            await manager.client.quotas.set("blog", QuotaLimits(tasks=2))
            assert "quota" in (await post("plan/service/blog_web", replicas="3"))["problem"]
            preview = await post("plan/service/blog_web", replicas="2")
            assert not preview["problem"]

            assert "not found" in (await post("plan/service/blog_web", "scoped"))["message"]
            before = await manager.client.services.get("shop_web")
            for name in ("viewer", "scoped"):
                preview = await post("plan/service/shop_web", name, image="b")
                assert "read-only" in preview["problem"]
                assert (
                    "read-only" in (await post("form/service/shop_web", name, preview["version"], image="b"))["message"]
                )
            for changes in ({"image": []}, {"nothing": ""}, {"env": [{"at": 9}]}, {"env": [{"cells": []}]}, {"env": 1}):
                assert "form" in (await post("plan/service/shop_web", **changes))["message"]
            assert "has changed" in (await post("form/service/shop_web", image="b"))["message"]
            assert (await manager.client.services.get("shop_web")).spec == before.spec

            # An operator can only scale a service that has host access.
            host = service_spec("shop_host", command=("serve",), env={"A": "b"}, labels={STACK_LABEL: "shop"})
            await manager.client.services.create(replace_container(host, isolation="none"))
            assert "admin" in (await post("plan/service/shop_host", "operator", command="other"))["problem"]
            preview = await post("plan/service/shop_host", "operator", replicas="2")
            saved = await post("form/service/shop_host", "operator", preview["version"], replicas="2")
            assert (preview["problem"], saved) == ("", {"name": "shop_host"})

    run_async(scenario())
