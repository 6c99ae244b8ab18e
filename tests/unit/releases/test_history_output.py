"""A terminal shows the names of accounts and the changes of releases, and output for scripts doesn't change."""

from __future__ import annotations

import io
import json
from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.stack.history import show_stack_history
from swarmbus.client.watch import changes_of
from swarmbus.dispatcher.shell.watches import _build_events_message
from swarmbus.kit.messages.control import ObjectEvent
from swarmbus.kit.messages.releases import ReleaseReply
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.releases.records import Release, ReleaseChange
from swarmbus.kit.state.tables import encode_object
from swarmbus.kit.state.transaction import Origin
from tests.support.running import run_async
from tests.unit.cli.test_terminal_output import Terminal

CHANGE = ReleaseChange(service="s_web", settings=("changed ports",))
RELEASE = Release(
    id="r",
    stack="s",
    number=1,
    by="user 1000 on n",
    account="al",
    started_at=1.0,
    changes=(CHANGE,),
    runtimes={"s_web": "Go 1.24.2"},
)


def show(out: io.StringIO, **flags: object) -> str:
    releases = SimpleNamespace(
        list=AsyncMock(return_value=[RELEASE]), get=AsyncMock(return_value=ReleaseReply(release=RELEASE))
    )
    context = SimpleNamespace(
        client=SimpleNamespace(releases=releases),
        output=CommandOutput(out, io.StringIO()),
        fetch_node_names=AsyncMock(return_value={"n": "n1"}),
    )
    defaults = {"stack": "s", "release": None, "json": False, "format": None, "quiet": False, "no_trunc": False}
    run_async(show_stack_history(context, Namespace(**defaults | flags)))
    return out.getvalue()


@pytest.mark.parametrize("release", [None, "1"])
def test_only_terminal_shows_account_and_changes(release: str | None) -> None:
    piped, shown = show(io.StringIO(), release=release), show(Terminal(), release=release)
    assert "user 1000 on n1" in piped
    assert "change" not in piped.lower()
    assert "al on n1" in shown
    assert "changed ports" in shown


def test_only_terminal_shows_runtimes() -> None:
    assert ["Go 1.24.2" in show(out, release="1") for out in (io.StringIO(), Terminal())] == [False, True]


def test_template_and_json_have_plain_actor_on_terminal() -> None:
    assert show(Terminal(), format="{{.By}}") == "user 1000 on n1\n"
    assert json.loads(show(Terminal(), json=True))[0]["by"] == "user 1000 on n"


def test_event_has_account_in_separate_field() -> None:
    batch = SimpleNamespace(version=1, origin=Origin(actor="user 1000 (al) on n"))
    event = ObjectEvent(
        action="create", table="task", object=encode_object(Task(id="t", service_id="s", spec_version=1))
    )
    (change,) = changes_of(_build_events_message(batch, (event,)))
    assert (change.actor, change.account) == ("user 1000 on n", "al")
