"""An application's variables last as long as any of its data."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from swarmbus.cli.swarmctl import main
from swarmbus.features.databases.workflows.attached import detach_from_removed_apps, list_attached
from swarmbus.kit.model.apps.app import App, AttachmentRequest
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying import retained_variables
from tests.shell.applications.test_app_variables import deploy, server, store, with_client  # noqa: F401
from tests.shell.databases.test_database_guards import define
from tests.shell.permissions.test_redeployment_safety import OWN, deploy_services, process

pytestmark = pytest.mark.usefixtures("server")
VALUES = {"APP_KEY": "c2hvcnQ", "DEBUG": "0"}


def remove_stack() -> App:
    assert main(["stack", "rm", "shop"]) == 0
    return with_client(lambda client: fetch_app(client, "shop"))


@pytest.mark.parametrize("name", ["shop_data", "uploads"])
def test_stack_rm_keeps_all_variables_until_last_volume_is_gone(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    volumes = [LocalVolume(id="v", node_id="n1", held=HeldVolume(name=name))]
    monkeypatch.setattr(retained_variables, "list_local_volumes", AsyncMock(return_value=volumes))
    text = f"services: {{web: {{image: web, volumes: ['data:/data']}}}}\nvolumes: {{data: {{name: {name}}}}}"
    deploy(text, resolve_image="never", wait=False)
    with_client(lambda client: store(client, **VALUES))
    assert remove_stack().environment == remove_stack().environment == VALUES
    volumes.clear()
    assert not remove_stack().environment


def test_stack_rm_keeps_generated_key_and_attachment_until_database_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retained_variables, "describe_operator_access", AsyncMock(return_value="an operator"))
    deploy_services(web=process(OWN))
    request = AttachmentRequest(noun="database", name="main", prefix="DATABASE")
    with_client(lambda client: store(client, request, **VALUES))
    app = remove_stack()
    assert (app.environment, app.unapproved, app.attachments) == ({**VALUES, "KEY": OWN}, {"KEY"}, (request,))
    assert not list_attached(define("main"), (), {"shop": app})
    with_client(lambda client: detach_from_removed_apps(Context(client, CallbackReporter(None)), "main"))
    assert not with_client(lambda client: fetch_app(client, "shop")).attachments


def test_variables_of_host_directory_stay_until_printed_command(capsys: pytest.CaptureFixture[str]) -> None:
    deploy_services(web=process(volumes=["/srv/shop:/data"]))
    with_client(lambda client: store(client, **VALUES))
    assert remove_stack().environment == remove_stack().environment == VALUES
    assert main(capsys.readouterr().err.split("`")[-2].split()[1:]) == 0
    assert not with_client(lambda client: fetch_app(client, "shop")).environment


@pytest.mark.parametrize(("url", "has_data"), [("https://example.org", False), ("postgres://example.org", True)])
def test_stack_rm_removes_variables_only_without_data(url: str, has_data: bool) -> None:
    deploy_services(web=process())
    with_client(lambda client: store(client, URL=url))
    assert bool(remove_stack().environment) is has_data
