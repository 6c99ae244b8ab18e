"""Commands find an application through the repository's swarmbus remotes."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from swarmbus.cli.swarmctl import main
from swarmbus.client.client import Client
from swarmbus.features.applications.cli.push import PushOutput
from swarmbus.features.applications.workflows import app_lookup
from swarmbus.features.applications.workflows.app_lookup import find_directory_app
from swarmbus.features.applications.workflows.source.app_source import detect_app_origin
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.context import CallbackReporter, Context
from tests.shell.applications.test_app_variables import server, with_client
from tests.support.inputs.git_repositories import Repository

__all__ = ["server"]


@pytest.mark.usefixtures("server")
def test_remote_selects_application_only_in_its_context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    git = Repository(tmp_path / "clone", tmp_path / "unused.sock", "prod/shop")
    git.run("git remote add staging swarmbus::staging/beta && mkdir templates")

    def find(name: str) -> str:
        async def look_up(client: Client) -> str:
            context = Context(client, CallbackReporter(None))
            context.context_name = name
            return await find_directory_app(context, git.directory / "templates")

        return with_client(look_up)

    assert (find("prod"), find("staging")) == ("shop", "beta")
    assert not detect_app_origin(git.directory).repositories, "each user can name a context differently"
    with pytest.raises(FailedPrecondition, match="in another context"):
        find("here")
    with monkeypatch.context() as patch:  # `deploy` selects this application, which a teammate deployed.
        patch.setattr(app_lookup, "fetch_app_origins", AsyncMock(return_value={"clone": "other-host:/clone"}))
        with pytest.raises(FailedPrecondition, match="several applications: clone, shop"):
            find("prod")
    git.run("git remote add second swarmbus::demo")
    with pytest.raises(FailedPrecondition, match="several applications: demo, shop"):
        find("prod")


def test_suggested_commands_select_context_of_push(capsys: pytest.CaptureFixture[str]) -> None:
    text = "run `{0} env set shop A=1 && {0} logs`\n  hint: {0} stack rm shop\n  web: swarmctl static .\n"
    PushOutput("staging", str).print_to_stderr(text.format("swarmctl").rstrip())
    assert capsys.readouterr().err == text.format("swarmctl -s staging")


def test_hints_of_failed_push_end_in_push(capsys: pytest.CaptureFixture[str]) -> None:
    hint = "run `swarmctl env set shop FIXED_PORT=3000 && swarmctl deploy --name shop`"
    others = ["run `cd api && swarmctl deploy`", "run `swarmctl env set shop A=1 && swarmctl deploy --rollback`"]
    output = PushOutput(None, lambda: "git push swarmbus main")
    output.print_to_stderr(hint)
    output.print_error("failed", [hint, *others])
    pushed = "run `swarmctl env set shop FIXED_PORT=3000 && git push swarmbus main`"
    assert capsys.readouterr().err.splitlines() == [hint, "error: failed", *(f"  hint: {x}" for x in (pushed, *others))]


@pytest.mark.usefixtures("server")
def test_generated_stack_file_names_application_of_remote(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    git = Repository(tmp_path / "clone", tmp_path / "unused.sock", "shop")
    git.commit({"Procfile": "web: swarmctl static .\n"})
    monkeypatch.chdir(git.directory)
    assert main(["deploy", "--print", "--output", "stack.yaml"]) == 0
    assert 'name: "shop"' in Path("stack.yaml").read_text()
    assert "volumes:" not in Path("stack.yaml").read_text(), "an application's files persist without one"


@pytest.mark.usefixtures("server")
def test_push_that_git_lfs_stops_gets_hint(tmp_path: Path) -> None:
    git = Repository(tmp_path / "clone", os.environ["SWARM_SOCKET"], "shop")
    git.commit({"Procfile": "web: swarmctl static .\n"})
    git.run("mkdir -p .git/hooks && ln -s /bin/false .git/hooks/pre-push")
    assert "--no-verify" not in git.run("git push swarmbus main", code=1)
    assert "--no-verify" in git.run("mkdir .git/lfs && git push swarmbus main", code=1)
