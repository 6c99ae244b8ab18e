"""Tests the routes of the dashboard's Variables tab, against a scripted cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmbus.features.applications.workflows import variable_edits
from swarmbus.kit.model.apps.app import App, AttachmentRequest
from swarmbus.operations.apps import fetch_app
from tests.shell.applications.test_app_variables import PRIVILEGED_STACK, deploy, effective_env, store, with_client
from tests.shell.web.test_dashboard_permissions import TOKEN, fetch
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.ports import free_remote_api

PATH = "/ui/variables/shop"


class Site:
    def __init__(self, web: WebHarness, address: str) -> None:
        self.server, self._address = web.server, address

    def send(self, path: str, body: object = None) -> tuple[int, Any]:
        status, text = fetch(f"http://{self._address}{path}", body, **TOKEN)
        return status, json.loads(text)

    def preview(self, *unset: str, **values: str) -> tuple[dict[str, Any], Any]:
        """Return the request that saves edits, and the response to their preview."""
        body = {"version": self.send(PATH)[1]["version"], "set": values, "unset": unset}
        reply = self.send(f"{PATH}/preview", body)[1]
        return {**body, "preview": reply.get("preview", "")}, reply

    def save(self, *unset: str, **values: str) -> tuple[int, Any]:
        return self.send(PATH, self.preview(*unset, **values)[0])


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    address = free_remote_api()
    (tmp_path / "token").write_text("open sesame\n")
    web = WebHarness(tmp_path, address, http_token_file=str(tmp_path / "token"))
    monkeypatch.setenv("SWARM_SOCKET", str(tmp_path / "control.sock"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    try:
        deploy()
        yield Site(web, address)
    finally:
        web.close()


def read_stored() -> App:
    found: App = with_client(lambda client: fetch_app(client, "shop"))
    return found


def test_edits_are_stored_as_exact_text_and_update_only_application_processes(site: Site) -> None:
    values = {
        "A": "one\r\ntwo\n",
        "B": "$HOME ${X} 'a' \"b\"",
        "C": "--help",
        "D": "žluť 🐍",
        "a": "",
        "E": "{{.Node}}",
    }
    with_client(lambda client: store(client, OLD="1"))
    body, reply = site.preview("OLD", **values)
    assert reply["effects"] == {"restarted": ["shop_web"], "rerun": [], "deferred": [], "notes": []}
    assert read_stored().environment == {"OLD": "1"}
    assert site.send(PATH, body)[0] == 200
    assert {each["name"]: each["value"] for each in site.send(PATH)[1]["variables"]} == values
    assert effective_env(site.server) == {"MODE": "file", **values, "E": '{{"{{"}}.Node}}'}
    assert effective_env(site.server, "shop_db") == {}


@pytest.mark.parametrize(("others", "restarted"), [({}, []), ({"A": "1"}, ["shop_web"])])
def test_preview_names_variables_that_wait_for_deployment(site: Site, others: Any, restarted: list[str]) -> None:
    body, reply = site.preview(RELEASE_COMMAND="migrate", **others)
    assert (reply["effects"]["deferred"], reply["effects"]["restarted"]) == (["RELEASE_COMMAND"], restarted)
    assert site.send(PATH, body)[0] == 200
    assert ("RELEASE_COMMAND" in effective_env(site.server)) == bool(restarted)


def test_edits_are_rejected_when_variables_or_effects_changed_after_preview(site: Site) -> None:
    body, _ = site.preview(A="mine")
    assert site.send(PATH, {**body, "preview": "other"})[0] == 409
    with_client(lambda client: store(client, A="theirs"))
    assert site.send(PATH, body)[0] == 409
    assert read_stored().environment == {"A": "theirs"}


def test_edits_are_rejected_when_variables_change_just_before_write(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def predict(context: Any, *_: object) -> tuple[()]:
        await store(context.client, A="theirs")
        return ()

    body, _ = site.preview(A="mine")
    monkeypatch.setattr(variable_edits.environment, "predict_steps", predict)
    assert site.send(PATH, body)[0] == 409
    assert read_stored().environment == {"A": "theirs"}


def test_admin_approves_only_edited_variables(site: Site) -> None:
    with_client(lambda client: store(client, is_admin=False, LD_PRELOAD="x"))
    assert site.save(A="1")[0] == 200
    assert read_stored().unapproved == {"LD_PRELOAD"}


def test_admin_only_process_receives_operator_value_only_after_approval(site: Site) -> None:
    deploy(PRIVILEGED_STACK)
    with_client(lambda client: store(client, is_admin=False, LD_PRELOAD="x"))
    assert site.send(PATH)[1]["variables"] == [{"name": "LD_PRELOAD", "value": "x", "needs_approval": True}]
    assert site.save(A="1")[0] == 403
    assert (read_stored().environment, effective_env(site.server)) == ({"LD_PRELOAD": "x"}, {"MODE": "file"})
    assert site.save(A="1", LD_PRELOAD="x")[0] == 200
    assert read_stored().unapproved == set()


def test_attachment_is_listed_separately_and_cannot_be_edited(site: Site) -> None:
    request = AttachmentRequest(noun="database", name="main", prefix="DATABASE")
    with_client(lambda client: store(client, request))
    listed = site.send(PATH)[1]
    assert listed["variables"] == []
    assert listed["attached"] == [{"name": "DATABASE_URL", "origin": "database main", "is_pending": True}]
    assert "replaces the value from database main" in site.preview(DATABASE_URL="x")[1]["effects"]["notes"][0]


@pytest.mark.parametrize("values", [{}, {"1A": "hush"}, {"A": "hush\0"}, {"A": "hush" * 40_000}, {"A": 1}])
def test_invalid_edit_is_rejected_without_its_value(site: Site, values: Any) -> None:
    status, reply = site.save(**values)
    assert (status, "hush" in reply["message"], read_stored().environment) == (400, False, {})


def test_pasted_file_is_literal_and_never_reads_host_environment(site: Site) -> None:
    reply = site.send("/ui/env-file", {"text": '# note\nexport A="x\\ny"\r\nB=$HOME\nPATH\nC=\'{{ "\n2\'\n'})[1]
    assert reply["values"] == {"A": "x\ny", "B": "$HOME", "C": '{{ "\n2'}
    assert reply["warnings"][1:] == [".env:4 has no =, so it is ignored"]
    for text in ('A="hush', "A=hush" + " " * 5000, "A=hush\n" * 10_000):
        status, reply = site.send("/ui/env-file", {"text": text})
        assert (status, "hush" in reply["message"]) == (400, False)
