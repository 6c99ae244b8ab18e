"""``app share --with`` adds a teammate, and ``deploy --copy-env`` gives staging the variables of production."""

from __future__ import annotations

import shlex
from io import StringIO
from unittest.mock import AsyncMock

import pytest

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.client import users
from swarmbus.features.applications.cli.app.share import COMMANDS
from swarmbus.features.applications.workflows import sharing
from swarmbus.features.applications.workflows.source.variable_copies import copy_variables
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.apps.app import AppChange
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT
from swarmbus.operations.apps import fetch_app, store_app_change
from tests.shell.releases.test_releases import Blog, acting_as, run
from tests.support.components.user_requests import build_spec

__all__ = ["run"]

COPIED = {"PAGE_SIZE": "20", "STRIPE_SECRET_KEY": "sk_1", "SENTRY_DSN": "https://key@errors.example.org/1"}
OMITTED = {
    "ALLOWED_HOSTS": "shop.example.org",
    "SITE_URL": "https://shop.example.org",
    PUBLISHED_PORT: "8080",
    "DB_HOST": "db.example.org",
    "REPORTS": "postgresql+psycopg://db.example.org/shop",
    "QUEUE": "rediss://queue.example.org",
    "SEARCH": "https://user:password@search.example.org",
    "REPLICA_DB_PASSWORD": "password",
    "AWS_STORAGE_BUCKET_NAME": "uploads",
    "FIELD_ENCRYPTION_KEY": "key",
}


def create_context(blog: Blog) -> Context:
    return Context(blog.client, CommandOutput(StringIO(), StringIO()))


def test_staging_gets_settings_but_no_key_or_address_of_production(run) -> None:
    async def test(blog: Blog) -> None:
        production = COPIED | OMITTED | {"SECRET_KEY": "production", "BANNER": "sale"}
        await store_app_change(blog.client, "blog", AppChange.of_variables(production))
        await store_app_change(blog.client, "staging", AppChange.of_variables({"BANNER": "test"}))
        await copy_variables(create_context(blog), "blog", "staging")
        staging = (await fetch_app(blog.client, "staging")).environment
        await copy_variables(create_context(blog), "blog", "staging")
        assert (await fetch_app(blog.client, "staging")).environment == staging
        assert len(staging.pop("SECRET_KEY")) == 64
        assert staging == COPIED | {"BANNER": "test"}
        assert (await fetch_app(blog.client, "blog")).environment == production
        with pytest.raises(InvalidArgument, match="an application with variables"):
            await copy_variables(create_context(blog), "bolg", "staging")

    run(test)


def test_deployed_application_gets_no_copy(run) -> None:
    async def test(blog: Blog) -> None:
        await store_app_change(blog.client, "shop", AppChange.of_variables(COPIED))
        await blog.client.services.create(build_spec("blog_web"))
        with pytest.raises(InvalidArgument, match="only to a new application"):
            await copy_variables(create_context(blog), "shop", "blog")
        assert not (await fetch_app(blog.client, "blog")).variables

    run(test)


def test_copy_does_not_approve_value_of_operator(run) -> None:
    async def test(blog: Blog) -> None:
        with acting_as("ana"):
            await store_app_change(blog.client, "blog", AppChange.of_variables({"BASH_ENV": "run"}))
        await copy_variables(create_context(blog), "blog", "staging")
        assert (await fetch_app(blog.client, "staging")).by_operators == {"BASH_ENV"}

    run(test)


def test_sharing_creates_or_extends_only_operators(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "share_app", AsyncMock(return_value=False))
    monkeypatch.setattr("swarmbus.features.applications.workflows.app_lookup.fetch_app_processes", AsyncMock())
    monkeypatch.setattr(users, "managers_among", lambda _: ("127.0.0.1:4242",))

    async def share(blog: Blog, arguments: str) -> str:
        (command,), parser, context = COMMANDS, CommandParser("share", ""), create_context(blog)
        command.arguments(parser)
        assert not await command.run(context, parser.read(shlex.split(arguments)))
        return context.output.out.getvalue()

    async def test(blog: Blog) -> None:
        await blog.client.users.update("ben", role=UserRole.VIEWER)
        assert len((await share(blog, "shop --with cleo")).split()) == 1
        assert not await share(blog, "shop --with ana")
        with pytest.raises(FailedPrecondition, match="ben is a viewer"):
            await share(blog, "shop --with ben")
        stored = {each.name: (each.role, each.stacks) for each in await blog.client.users.list()}
        assert stored["ana"] == (UserRole.OPERATOR, ("blog", "shop"))
        assert stored["ben"] == (UserRole.VIEWER, ("blog",))
        assert stored["cleo"] == (UserRole.OPERATOR, ("shop",))

    run(test)
