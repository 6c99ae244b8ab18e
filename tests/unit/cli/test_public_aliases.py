"""Each renamed public name works under both names, and the old name is hidden."""

from __future__ import annotations

import argparse
import asyncio
import inspect
from collections.abc import Iterator
from contextlib import closing, contextmanager
from operator import attrgetter
from typing import Any

import msgspec
import pytest

import swarmbus
from swarmbus.agent.drivers import api, fake
from swarmbus.cli.doctor.findings import DiagnosticFinding
from swarmbus.cli.framework.command_registry import build_command_parser, list_command_groups
from swarmbus.cli.framework.completion import _find_candidates
from swarmbus.cli.supervisor import build_argument_parser
from swarmbus.client import connection
from swarmbus.client.task_exec import ExecSession
from swarmbus.features.alerts.records import Alert
from swarmbus.kit.deprecation import old_names
from swarmbus.kit.messages import diagnosis
from swarmbus.kit.messages.diagnosis import PlacementFailure
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem, VolumeProblems
from swarmbus.kit.model import parsing
from swarmbus.kit.model.networking.ingress import apply_labels_to_port
from swarmbus.kit.model.status import issues
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.syntax.flatten import to_json_value
from swarmbus.kit.wire import codec

FLAGS = [
    ("stack deploy", "--lives", "--ttl", "3d -c shop.yaml shop"),
    ("stack plan", "--lives", "--ttl", "3d -c shop.yaml shop"),
    ("deploy", "--lives", "--ttl", "3d"),
    ("deploy", "--back", "--rollback", ""),
    ("deploy", "--take-over", "--replace", ""),
    ("deploy", "--plan", "--dry-run", ""),
    ("rebalance", "--plan", "--dry-run", ""),
    ("user create", "--expires", "--ttl", "8h --role viewer ana"),
    ("rebalance", "--at-once", "--parallelism", "2"),
    ("rebalance", "--rest", "--delay", "1s"),
    ("cluster update", "--token-lives", "--token-ttl", "1h"),
    ("cluster update", "--moves-max", "--rebalance-parallelism", "2"),
    ("cluster update", "--moves-interval", "--rebalance-interval", "1m"),
    ("cluster update", "--evictions-max", "--max-evictions", "2"),
    ("cluster update", "--forget-nodes-after", "--remove-nodes-after", "1h"),
    ("cluster update", "--keep-volumes", "--pin-volumes", "never"),
    ("cluster update", "--taskhistory", "--task-history-limit", "2"),
    ("cluster update", "--heartbeatperiod", "--dispatcher-heartbeat", "2s"),
    ("cluster update", "--certexpiry", "--cert-expiry", "48h"),
    ("network create", "--opts", "--opt", "encrypted=true back"),
    ("node update", "--label", "--label-add", "zone=a n1"),
    ("service update", "--metric", "--metric-add", "queue=true web"),
    ("top", "--once", "--no-stream", ""),
    ("volume create", "--size", "--required-bytes", "1GiB -d nfs data"),
    ("volume rm", "--on", "--node", "n1 data"),
    ("volume inspect", "--on", "--node", "n1 data"),
    ("volume restore", "--on", "--node", "n1 data"),
    ("alert create", "--for", "--kind", "node --to mailto:ops@example.org ops"),
]


@contextmanager
def expect_warning(old: str, new: str) -> Iterator[None]:
    """Check that one warning names the replacement and points at this file."""
    with pytest.warns(DeprecationWarning, match=f"'{old}' is deprecated; use '{new}'") as caught:
        yield
    assert [each.filename for each in caught] == [__file__]


def find_parser(command: str) -> argparse.ArgumentParser:
    words = command.split()
    group = next(group for group in list_command_groups() if group.name == words[0])
    return build_command_parser(group, next(each for each in group.load_commands() if words[-1] in each.accepted_names))


@pytest.mark.parametrize(("command", "old", "new", "arguments"), FLAGS)
def test_old_flag_is_hidden_alias(command: str, old: str, new: str, arguments: str) -> None:
    parser = find_parser(command)
    assert parser.parse_args([old, *arguments.split()]) == parser.parse_args([new, *arguments.split()])
    for shown in (parser.format_help().split(), dict(_find_candidates(command.split(), "--"))):
        assert new in shown
        assert old not in shown


def test_supervisor_down_accepts_both_grace_period_flags() -> None:
    for flag in ("--for", "--grace-period"):
        assert build_argument_parser().parse_args(["down", flag, "20m"]).back_within == "20m"


@pytest.mark.parametrize(("old", "new"), [("keep", "pin"), ("drill", "test-restore")])
def test_old_volume_subcommand_is_hidden_alias(old: str, new: str) -> None:
    assert find_parser(f"volume {old}").prog == f"swarmctl volume {new}"
    assert {old, new} & set(dict(_find_candidates(["volume"], ""))) == {new}


def test_mount_and_port_options_accept_both_names() -> None:
    mount, port = "source=data,target=/data,{}=no", "target=80,{}=5s"
    assert parsing.mount(mount.format("volume-keep"), "") == parsing.mount(mount.format("volume-pin"), "")
    old, new = (
        parsing._parse_long_port_syntax(port.format(name), "")
        for name in ("http-answer-timeout", "http-response-timeout")
    )
    assert old == new


def test_response_timeout_label_is_stored_under_old_name() -> None:
    labels = {"swarmbus.ingress.80.http-response-timeout": "5s"}
    stored = swarmbus.service_spec("web", image="web", labels=labels).annotations.labels
    assert stored == {"swarmbus.ingress.80.http-answer-timeout": "5s"}
    port = swarmbus.PortConfig(target_port=80)
    assert apply_labels_to_port(port, stored).ingress.http.answer_timeout_s == 5
    with pytest.raises(swarmbus.InvalidArgument, match="http-answer-timeout"):
        apply_labels_to_port(port, labels)


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        (swarmbus, "NobodyListens", "SocketUnavailable"),
        (connection, "NobodyListens", "SocketUnavailable"),
        (issues, "Need", "Issue"),
        (diagnosis, "Finding", "Issue"),
        (api, "Conversation", "ExecSession"),
        (api, "NoRoom", "NoSpace"),
        (fake, "Conversation", "ExecSession"),
        (fake, "is_name", "is_volume_name"),
    ],
)
def test_old_module_attribute_is_same_object_and_warns(module: Any, old: str, new: str) -> None:
    with expect_warning(old, new):
        assert getattr(module, old) is getattr(module, new)
    assert old not in dir(module)
    assert old in getattr(module, "__all__", [old]), "`import *` must still provide the old name"
    assert not hasattr(module, "unknown")


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("", "inside", "exec"),
        ("", "needs", "issues"),
        ("", "last_words", "last_log_lines"),
        ("", "who_am_i", "whoami"),
        ("exec", "measure", "stats"),
        ("services", "put_back", "put_rollback"),
        ("volumes", "keep", "pin"),
        ("volumes", "troubles", "problems"),
    ],
)
def test_old_client_attribute_is_hidden_alias_and_warns(path: str, old: str, new: str, is_blocking: bool) -> None:
    with closing(swarmbus.BlockingClient("/nonexistent.sock")) as blocking:
        client = blocking if is_blocking else blocking._part
        owner = getattr(client, path) if path else client
        with expect_warning(old, new):
            assert getattr(owner, old) == getattr(owner, new)
        assert old not in dir(owner)


def test_old_method_name_works_on_class() -> None:
    assert ExecSession.end_input is ExecSession.close_input


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("rebalance", "at_once", "parallelism"),
        ("history", "most", "limit"),
        ("tasks.list_with_specs", "most", "limit"),
        ("clusters.rotate_tokens", "lives_s", "ttl_s"),
        ("users.create", "lasts_s", "ttl_s"),
        ("issues.list", "with_words", "with_logs"),
        ("alerts.create", "understands", "payload_format"),
    ],
)
def test_client_method_accepts_old_keyword_as_hidden_alias(path: str, old: str, new: str) -> None:
    client = swarmbus.BlockingClient("/nonexistent.sock")
    try:
        method = attrgetter(path)(client)
        assert {old, new} & set(inspect.signature(method).parameters) == {new}
        with pytest.raises(TypeError, match=f"got both '{new}' and its alias '{old}'"):
            method(**{old: 1, new: 1})
    finally:
        client.close()


def test_keyword_alias_passes_value_under_new_name() -> None:
    @old_names(old="new")
    async def echo(*, new: Any) -> Any:
        return new

    async def call_with_old_keyword() -> Any:
        return await echo(old=1)

    with expect_warning("old", "new"):
        assert asyncio.run(call_with_old_keyword()) == asyncio.run(echo(new=1)) == 1


def test_blocking_client_attributes_keyword_warning_to_its_caller() -> None:
    client = swarmbus.BlockingClient("/nonexistent.sock")
    with closing(client), expect_warning("most", "limit"), pytest.raises(swarmbus.SwarmError):
        client.history("web", most=1)


def test_issue_json_has_old_and_new_keys() -> None:
    issue = to_json_value(
        Issue(kind="service", id="a", name="web", severity="bad", text="", last_log_lines="log", remedy="fix")
    )
    assert [issue[key] for key in ("mend", "remedy", "words", "last_log_lines")] == ["fix", "fix", "log", "log"]


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        (Issue, "mend", "remedy"),
        (Issue, "words", "last_log_lines"),
        (DiagnosticFinding, "mend", "remedy"),
        (PlacementFailure, "mend", "remedy"),
        (VolumeProblem, "mend", "remedy"),
        (LocalVolumeEntry, "drilled", "restore_test"),
        (Alert, "told", "notified"),
    ],
)
def test_renamed_field_keeps_old_attribute_wire_name_and_json_key(kind: Any, old: str, new: str) -> None:
    value = kind(**{each.name: "" for each in msgspec.structs.fields(kind) if each.required}, **{new: "text"})
    with expect_warning(old, new):
        assert getattr(value, old) == "text"
    assert old not in dir(value)
    assert msgspec.msgpack.decode(codec.encode(value))[old] == to_json_value(value)[old] == "text"


def test_unknown_field_check_uses_wire_names() -> None:
    reply = VolumeProblems(problems=(VolumeProblem(volume="data", node="n1", what="", remedy="fix"),))
    raw = msgspec.msgpack.decode(codec.encode(reply))
    raw["troubles"][0]["remedy"] = "fix"
    assert list(codec._find_unknown_fields(raw, reply, "")) == [".troubles[0].remedy"]
