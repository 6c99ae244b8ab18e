"""Tests that output fits a terminal, and that output for scripts stays exact."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from swarmbus.cli.formatting.output import CommandOutput, TableCell, format_table_lines
from swarmbus.cli.formatting.table_layout import measure_width
from swarmbus.cli.formatting.tables import SERVICE_HEADER, TASK_HEADER
from swarmbus.cli.stack import history
from swarmbus.dispatcher.shell.requests import describe_caller
from swarmbus.features.databases.cli import output as database_output
from swarmbus.kit.bus.call_types import Caller
from swarmbus.kit.bus.peer_accounts import describe_account
from swarmbus.kit.model.actors import format_actor, split_actor
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.status.short_references import shorten_references
from swarmbus.releases.workflows.planning.plan import IMAGE, format_short_difference, format_whole_difference
from swarmbus.spec.field_differences import FieldDifference
from swarmbus.web.core.dashboard_state import shorten_state_messages

ID = "k02ahex6xrsoghizjlgpbfhyh"
OLD, NEW = "sha256:" + "a" * 64, "sha256:" + "b" * 64
HEADER = ("ID", "NAME", "ERROR", "PORTS")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("width", [40, 80])
@pytest.mark.parametrize("error", ["cannot pull the image " * 12, "数据库 无法 打开 " * 20, "first\nsecond\r\n" * 20])
def test_table_moves_each_distinct_long_error_to_one_note(width: int, error: str) -> None:
    rows = [("a" * 12, "shop_web.1", error, ""), ("b" * 12, "shop_web.2", error, ""), ("c" * 12, "db.1", "exit", "")]
    lines = format_table_lines(HEADER, rows, width=width)
    assert max(map(measure_width, lines)) <= width
    assert [line.split()[-1] for line in lines[:4]] == ["ERROR", "[1]", "[1]", "exit"]
    assert " ".join(lines[4:]).split() == ["[1]", *error.split()]


def test_table_never_cuts_names_or_suggested_commands() -> None:
    name, image, command = (
        "n" * 50,
        "registry.example/" + "i" * 40,
        "`swarmctl service update --force shop_web --detach`",
    )
    rows = [(name, image, f"it failed: run {command} again")]
    lines = format_table_lines(("NAME", "RUNS", "ISSUE"), rows, width=40)
    assert lines[1].split() == [name, "[1]"]
    assert lines[2] == f"  runs: {image}"
    assert command in map(str.strip, lines)


def test_table_keeps_short_states_when_one_state_has_an_error() -> None:
    rows = [("a", "not running"), ("b", "failed: " + "no route to host " * 9)]
    lines = format_table_lines(("NAME", "STATE"), rows, width=40)
    assert lines[1:3] == ["a     not running", "b     failed: no route to host no… [1]"]


def test_table_aligns_wide_characters_on_terminal() -> None:
    assert format_table_lines(("NAME", "ON"), [("数据", "n1")], width=80) == ["NAME   ON", "数据   n1"]


@pytest.mark.parametrize(("stream", "is_exact"), [(io.StringIO, False), (Terminal, True), (Terminal, False)])
def test_output_is_shortened_only_on_terminal(stream: type[io.StringIO], is_exact: bool) -> None:
    out, err = stream(), stream()
    output, text = CommandOutput(out, err), f"task {ID} cannot pull shop:4@{OLD}"
    output.is_exact = is_exact
    output.print_line(text)
    output.print_message(text)
    output.table(("RUNS",), [(TableCell(text, short_text="shop:4"),)])
    output.print_to_stderr(text)
    is_short = stream is Terminal and not is_exact
    message = f"task {ID[:12]} cannot pull shop:4" if is_short else text
    assert out.getvalue().splitlines() == [text, message, "RUNS", "shop:4" if is_short else text]
    assert err.getvalue() == f"{message}\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"image: shop:1@{OLD} → shop:4@{NEW}", "image: shop:1 → shop:4"),
        (f"shop:1@{OLD} → shop:1@{NEW}", "shop:1@aaaaaaaaaaaa → shop:1@bbbbbbbbbbbb"),
        (f"shop:1 → shop:1@{NEW}", "shop:1 → shop:1@bbbbbbbbbbbb"),
        (f'pull "r.example:5000/shop:1@{OLD}": denied', 'pull "r.example:5000/shop:1": denied'),
        (f"last log line of {ID}: oops", f"last log line of {ID[:12]}: oops"),
        (f"task web.1.{ID} failed", f"task web.1 ({ID[:12]}) failed"),
        (f"container {'c' * 64} exited", f"container {'c' * 12} exited"),
        (f"task {ID}: run `swarmctl logs {ID}`", f"task {ID[:12]}: run `swarmctl logs {ID}`"),
    ],
)
def test_references_are_shortened(text: str, expected: str) -> None:
    assert shorten_references(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        ID,
        f"password: {ID}",
        "node productiondatabasehost001 is down",
        f"run `swarmctl service update --image shop:1@{OLD} web`",
        f"  docker pull shop:1@{OLD}",
        f"https://r.example/v2/shop/manifests/{OLD}",
    ],
)
def test_names_and_commands_are_not_shortened(text: str) -> None:
    assert shorten_references(text) == text


@pytest.mark.parametrize(
    "template",
    ["    last log line of t1: %s", "last log lines: %s", "    %s", "env: A=%s", "db cannot start: %s", "x (got %s)"],
)
def test_text_of_users_is_not_shortened(template: str) -> None:
    text = template % f"task {ID} in container {'c' * 64} read shop:1@{OLD}"
    output = CommandOutput(out := Terminal(), err := Terminal())
    output.print_message(text)
    output.print_to_stderr(text)
    assert out.getvalue() == err.getvalue() == f"{text}\n"


@pytest.mark.parametrize(
    ("addr", "account", "expected"),
    [
        ("uid:0", "", "root on n1"),
        ("uid:0", "root", "root on n1"),
        ("uid:0", "ana as root", "ana as root on n1"),
        ("uid:1000", "deploy", "deploy on n1"),
        ("uid:1", "", "UID 1 on n1"),
        ("uid:ana", "", "ana"),
        ("uid:ana", "deploy", "ana"),
        ("uid:1", "a) on b (c", "a) on b (c on n1"),
    ],
)
def test_actor_is_named(addr: str, account: str, expected: str) -> None:
    actor, name = split_actor(describe_caller(Caller(addr=addr, node_id=ID, account=account)))
    assert actor == f"user {addr[4:]} on {ID}"
    assert format_actor(actor, {NodeId(ID): "n1"}, name) == expected
    assert format_actor(actor, {NodeId(ID): "n1"}, name, for_script=True) == f"user {addr[4:]} on n1"


@pytest.mark.parametrize(("login", "expected"), [("1", "daemon as root"), ("0", "root"), ("4294967295", "root")])
def test_account_includes_login_behind_sudo(tmp_path: Path, login: str, expected: str) -> None:
    (tmp_path / "7").mkdir()
    (tmp_path / "7/loginuid").write_text(login)
    assert describe_account(0, 7, tmp_path) == expected
    assert describe_account(0, 8, tmp_path) == "root"


def test_dashboard_state_has_short_messages_and_whole_ids() -> None:
    row = {"id": ID, "why": f"cannot pull shop:4@{OLD}"}
    state = shorten_state_messages({"needs": [], "nodes": [], "services": [row], "tasks": []})
    assert state["services"] == [{"id": ID, "why": "cannot pull shop:4"}]


def test_plan_shows_tags_of_long_image_names() -> None:
    name = "registry.example/" + "team/" * 12 + "shop"
    change = FieldDifference(field=IMAGE, old=f"{name}:4@{OLD}", new=f"{name}:1@{NEW}")
    assert format_short_difference(change, {}) == f"{IMAGE}: {name}:4 → {name}:1"
    assert format_whole_difference(change, {}) == f"{IMAGE}: {change.old} → {change.new}"


BUILT = "swarmbus.internal/apps/notes/source:20240131-120000-0123456789ab"


@pytest.mark.parametrize("width", [80, 100])
@pytest.mark.parametrize(
    ("header", "row"),
    [
        (SERVICE_HEADER, (ID[:12], "notes_release", "replicated-job", "0/1 (1/1 completed)", BUILT, "*:8000->80/tcp")),
        (
            TASK_HEADER,
            (ID[:12], "notes_db-archiver.1", BUILT, "server-1", "Running", "Running 12m ago", "", "20001->5432/tcp"),
        ),
        (
            (*history.HEADER, "CHANGES"),
            (
                "2",
                "2024-01-31 12:00:00 UTC",
                "ana as root on server-1",
                "directory /srv/apps/notes",
                "succeeded",
                f"{BUILT} → {BUILT}",
            ),
        ),
        (
            database_output.HEADER,
            (
                "notes_db-restored",
                "postgres:18.1",
                "server-1",
                "ready",
                "7.5MiB",
                "12m ago to 10s ago",
                "server-1 (same node)",
            ),
        ),
    ],
)
def test_wide_table_fits_without_losing_a_word(width: int, header: tuple[str, ...], row: tuple[str, ...]) -> None:
    lines = format_table_lines(header, [row], width=width)
    assert max(map(measure_width, lines)) <= width
    assert set(" ".join(row).split()) <= set(" ".join(lines).split())
    assert len(format_table_lines(header, [row])) == 2


def test_restorable_period_stays_in_its_row() -> None:
    row = ("notes", "postgres:18", "n1", "ready", "7MiB", "12m ago to 10s ago, and 1 earlier", "n1 (same node)")
    assert row[5] in format_table_lines(database_output.HEADER, [row], width=80)[1]


def test_plan_shows_memory_with_its_unit() -> None:
    change = FieldDifference(field="task.resources.limits.memory_bytes", old=64 << 20, new=0)
    assert format_short_difference(change, {}) == "task.resources.limits.memory: 64MiB → nothing"
