"""Tests for ``swarmctl top``: the plain text view, the terminal view in a headless terminal, and key bindings."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

import pytest
from textual.pilot import Pilot
from textual.widgets import DataTable, Input, RichLog, Static

from swarmbus.cli.top import view_model
from swarmbus.cli.top.screen import TopApp
from swarmbus.cli.top.view_model import DashboardState
from swarmbus.kit.errors import Unavailable
from tests.support.inputs.sample_cluster import FEW, MANY, sample_cluster

HEALTHY, FAILING = sample_cluster().dashboard_state(), sample_cluster(failing=True).dashboard_state()


def test_plain_text_lists_problems_first() -> None:
    lines = list(view_model.render_as_plain_text(FAILING, width=100, table_width=None))
    assert lines[0].startswith(
        "1 of 4 nodes is down, 2 of 5 services are failing  alpha is the leader · 3 of 3 managers reachable"
    )
    assert lines[1:3] == [
        "delta: is down (heartbeat failure)",
        "  to fix: start it again; `swarmctl node rm delta` if it is permanently lost",
    ]
    assert lines[7].split()[:2] == ["report", "0/4"]
    assert lines[7].endswith("no node can run it: insufficient memory on 3 nodes")
    assert lines[8].endswith("failed 21 times: exit code 1")
    assert any(line.startswith("delta            worker  down") for line in lines)


@pytest.mark.parametrize("width", [60, 80, 130])
def test_node_line_truncates_services_and_shows_remaining_count(width: int) -> None:
    many = sample_cluster(MANY).dashboard_state()
    for node in many["nodes"]:
        line = "".join(segment.text for segment in view_model.format_node_line(many, node, width=width))
        assert len(line) <= max(width, 61)
        assert "+" in line or width < 70


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("shop", {"shop_web", "shop_cart", "shop_db"}),
        ("failing", {"shop_db", "report"}),
        ("SHOP beta", {"shop_web", "shop_db"}),
        ("nothing", set()),
    ],
)
def test_service_filter_matches_every_term(query: str, names: set[str]) -> None:
    assert {service["name"] for service in view_model.filter_and_sort_services(FAILING, query, "failing")} == names


def test_service_rows_show_request_rate_errors_and_p99_when_measured() -> None:
    measured, idle, unknown = HEALTHY["services"][:3]
    usage = {
        measured["id"]: {"cpus": None, "memory": None, "rps": 1234.5, "errors": 0.0004, "p99": 1.23},
        idle["id"]: {"cpus": None, "memory": None, "rps": 0.0, "errors": None, "p99": None},
    }
    rows = view_model.build_service_rows({**HEALTHY, "use": {"services": usage}}, (measured, idle, unknown))
    cells = [dict(zip(view_model.HEADER, (each.text for each in row), strict=True)) for row in rows]
    assert [(row["REQ/S"], row["ERRORS"], row["P99"]) for row in cells] == [
        ("1234", "<0.1%", "1.2s"),
        ("0", "", ""),
        ("", "", ""),
    ]


def test_services_sort_by_cpu_usage() -> None:
    cpus, _ = view_model.compute_usage_by_service(HEALTHY)
    found = [cpus[service["name"]] for service in view_model.filter_and_sort_services(HEALTHY, "", "cpu")]
    assert found == sorted(found, reverse=True)
    assert found[0] > 0


class RecordingActions:
    """Records actions instead of performing them."""

    def __init__(self) -> None:
        self.done: list[tuple[str, str, int]] = []

    async def why(self, service: str) -> str:
        return f"{service} waits for nothing"

    async def logs(self, service: str) -> AsyncGenerator[str]:
        yield f"1@alpha | {service} [red]listens"

    async def scale(self, service: str, replicas: int) -> None:
        self.done.append(("scale", service, replicas))

    async def restart(self, service: str) -> None:
        self.done.append(("restart", service, 0))


async def stream_states(*states: DashboardState, ends: bool = False) -> AsyncIterator[DashboardState]:
    for each in states:
        yield each
    if ends:
        raise Unavailable("nobody answers any more")
    await asyncio.Event().wait()


async def until(pilot: Pilot[str], condition: Callable[[], bool]) -> None:
    """Run the screen until the condition holds. The test's timeout applies if it never does."""
    while not condition():
        await pilot.pause()


def run_on_terminal(
    scenario: Callable[[Pilot[str], TopApp, RecordingActions], Awaitable[None]], *states: DashboardState
) -> None:
    async def run() -> None:
        actions = RecordingActions()
        screen = TopApp(stream_states(*states), actions)
        async with screen.run_test(size=(120, 50)) as pilot:
            await until(pilot, lambda: first_name(screen) == states[-1]["services"][0]["name"])
            await scenario(pilot, screen, actions)

    asyncio.run(run())


def detail(screen: TopApp) -> str:
    return "\n".join(line.text for line in screen.query_one(RichLog).lines)


def first_name(screen: TopApp) -> str:
    table = screen.query_one(DataTable)
    return str(table.get_row_at(0)[0]) if table.row_count else ""


def test_screen_shows_failures_first_and_merges_partial_updates() -> None:
    async def scenario(pilot: Pilot[str], screen: TopApp, actions: RecordingActions) -> None:
        head = screen.query_one("#head", Static).content
        assert "2 of 5 services are failing" in str(head)
        assert (head.style, head.spans) == ("bold white", []), "the heading must be readable on a red background"
        assert "to fix: start it again" in str(screen.query_one("#issue-lines", Static).content)
        assert first_name(screen) == "report"
        assert screen.query_one(DataTable).row_count == len(FEW)
        assert "shop_db: 3 tasks failed, 63 times in total: exit code 1" in str(
            screen.query_one("#lines", Static).content
        )

    run_on_terminal(scenario, HEALTHY, {"use": {"tasks": {}, "nodes": {}}}, FAILING)


def test_keyboard_shortcuts_filter_and_sort_services() -> None:
    async def scenario(pilot: Pilot[str], screen: TopApp, actions: RecordingActions) -> None:
        await pilot.press("slash", *"cart", "enter")
        await until(pilot, lambda: (first_name(screen), screen.query_one(DataTable).row_count) == ("shop_cart", 1))
        await pilot.press("escape", "o", "o", "o")
        await until(pilot, lambda: (first_name(screen), screen.query_one(DataTable).row_count) == ("queue", len(FEW)))

    run_on_terminal(scenario, HEALTHY)


def test_keyboard_shortcuts_open_service_diagnosis_and_logs() -> None:
    async def scenario(pilot: Pilot[str], screen: TopApp, actions: RecordingActions) -> None:
        service = FAILING["services"][0]["id"]
        for key, expected in (("enter", f"{service} waits for nothing"), ("l", f"1@alpha | {service} [red]listens")):
            await pilot.press(key)
            await until(pilot, lambda expected=expected: detail(screen) == expected)
            await pilot.press("escape")
            assert not screen.query_one("#detail").has_class("open")

    run_on_terminal(scenario, FAILING)


def test_mutating_actions_require_confirmation() -> None:
    async def scenario(pilot: Pilot[str], screen: TopApp, actions: RecordingActions) -> None:
        service = FAILING["services"][0]["id"]
        await pilot.press("r", "enter", "s", "x", "enter", "s", "escape")
        await until(pilot, lambda: not screen.query_one(Input).has_class("open"))
        await pilot.press("s", "7", "enter")
        await until(pilot, lambda: bool(actions.done))
        await pilot.press("r", "y", "enter")
        await until(pilot, lambda: len(actions.done) > 1)
        assert actions.done == [("scale", service, 7), ("restart", service, 0)]

    run_on_terminal(scenario, FAILING)


@pytest.mark.parametrize("size", [(40, 12), (200, 60)])
def test_screen_exits_with_error_when_cluster_is_unreachable(size: tuple[int, int]) -> None:
    async def scenario() -> None:
        screen = TopApp(stream_states(HEALTHY, ends=True), RecordingActions())
        async with screen.run_test(size=size) as pilot:
            await pilot.pause()
        assert screen.return_value == "nobody answers any more"

    asyncio.run(scenario())
