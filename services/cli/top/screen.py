"""The ``top`` screen: draws each state update and handles key presses. The only module that imports textual.

The footer lists the keys. Actions that change a service prompt first, and go through ``ServiceActions``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Iterable
from contextlib import aclosing
from typing import ClassVar, Protocol

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.widgets import DataTable, Footer, Input, RichLog, Static

from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.top import view_model
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.syntax.time_format import format_time_of_day

LINES_MAX = 2000
RESPONSE_TIMEOUT_S = 15.0
_STYLES = {
    "plain": "",
    "good": "green",
    "bad": "bold red",
    "warn": "yellow",
    "wait": "cyan",
    "done": "dim",
    "faint": "dim",
}
_BANDS = {"bad": "darkred", "warn": "olive"}
"""The background color of the headline, by health status, when the cluster has an issue."""
_PROMPTS = {
    "filter": "filter services by name, node, image or command, or 'failing'",
    "scale": "number of tasks for {}",
    "restart": "restart all tasks of {}? type y to confirm",
}


class ServiceActions(Protocol):
    """The actions that the screen can perform on a service."""

    def why(self, service: str) -> Awaitable[str]:
        """Explain why the service isn't in its desired state."""

    def logs(self, service: str) -> AsyncGenerator[str]:
        """Yield the service's recent log lines, and then follow them."""

    def scale(self, service: str, replicas: int) -> Awaitable[object]:
        """Set the number of tasks."""

    def restart(self, service: str) -> Awaitable[object]:
        """Replace all tasks without changing the spec."""


class TopApp(App[str]):
    """The textual application.

    ``run_async`` returns an error message if it exits for a reason other than the user quitting.
    """

    CSS = """
    #head { height: 1; }
    .title { color: $text-muted; text-style: bold; height: 1; margin-top: 1; }
    #services { height: 1fr; min-height: 5; }
    #issues { height: auto; max-height: 30%; }
    #nodes { height: auto; max-height: 25%; }
    #news { height: auto; max-height: 20%; }
    #detail { display: none; height: 50%; border: round $accent; padding: 0 1; }
    #ask { display: none; }
    .open { display: block !important; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("w", "explain", "why"),
        Binding("slash", "prompt('filter')", "filter"),
        Binding("o", "order", "sort"),
        Binding("l", "logs", "logs"),
        Binding("s", "prompt('scale')", "scale"),
        Binding("r", "prompt('restart')", "restart"),
        Binding("escape", "close", "back"),
        Binding("q", "quit", "quit"),
    ]
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, states: AsyncIterator[view_model.DashboardState], actions: ServiceActions) -> None:
        super().__init__()
        self._states = states
        self._actions = actions
        self._state: view_model.DashboardState = {}
        self._filter = ""
        self._sort = view_model.SORTS[0]
        self._prompt = ("", "", "")
        """The action that the open prompt confirms, followed by the ID and name of the selected service."""

    def compose(self) -> ComposeResult:
        yield Static("connecting…", id="head")
        with VerticalScroll(id="issues", can_focus=False):
            yield Static(id="issue-lines")
        yield Static("SERVICES", classes="title", id="title")
        yield DataTable(id="services", cursor_type="row")
        yield RichLog(id="detail", max_lines=LINES_MAX, wrap=True)
        yield Input(id="ask")
        yield Static("NODES", classes="title")
        with VerticalScroll(id="nodes", can_focus=False):
            yield Static(id="grid")
        yield Static("EVENTS", classes="title")
        with VerticalScroll(id="news", can_focus=False):
            yield Static(id="lines")
        yield Footer()

    def on_mount(self) -> None:
        table: DataTable[Text] = self.query_one(DataTable)
        table.add_columns(*view_model.HEADER)
        table.focus()
        self.run_worker(self._receive_state_updates(), name="pictures", exit_on_error=True)

    async def _receive_state_updates(self) -> None:
        try:
            async for part in self._states:
                self._state = {**self._state, **part}
                self.draw()
        except SwarmError as error:
            self.exit(str(error))

    def draw(self) -> None:
        state = self._state
        if not state:
            return
        head, text = self.query_one("#head", Static), _segments_to_rich_text(view_model.format_cluster_headline(state))
        band = _BANDS.get(state["verdict"]["standing"])
        head.update(Text(text.plain, "bold white") if band else text)
        head.styles.background = band or "transparent"
        issues = (_segments_to_rich_text([line]) for line in view_model.format_issue_lines(state))
        self.query_one("#issue-lines", Static).update(Text("\n").join(issues))
        width = max(40, self.size.width - 2)
        grid = [
            _segments_to_rich_text(view_model.format_node_line(state, node, width=width)) for node in state["nodes"]
        ]
        self.query_one("#grid", Static).update(Text("\n").join(grid))
        lines = [
            _segments_to_rich_text(
                [
                    view_model.StyledTextSegment(f"{format_time_of_day(line['at'])}  ", "faint"),
                    view_model.StyledTextSegment(line["text"], line["standing"]),
                ]
            )
            for line in state["news"]
        ]
        self.query_one("#lines", Static).update(Text("\n").join(lines))
        self._draw_services()

    def _draw_services(self) -> None:
        table: DataTable[Text] = self.query_one(DataTable)
        cursor_row, (service, _) = table.cursor_row, self._get_selected_service()
        table.clear()
        services = view_model.filter_and_sort_services(self._state, self._filter, self._sort)
        for found, row in zip(services, view_model.build_service_rows(self._state, services), strict=True):
            table.add_row(*(_segments_to_rich_text([segment]) for segment in row), key=found["id"])
        ids = [found["id"] for found in services]
        if ids:
            table.move_cursor(
                row=ids.index(service) if service in ids else min(cursor_row, len(ids) - 1), animate=False
            )
        filter_note = f", matching {self._filter!r}" if self._filter else ""
        self.query_one("#title", Static).update(Text(f"SERVICES by {self._sort}{filter_note}"))

    def _get_selected_service(self) -> tuple[str, str]:
        """Return the ID and name of the service under the cursor, or empty strings if there is none."""
        table: DataTable[Text] = self.query_one(DataTable)
        if not table.row_count:
            return "", ""
        key = str(table.coordinate_to_cell_key(table.cursor_coordinate).row_key.value)
        return key, next((each["name"] for each in self._state["services"] if each["id"] == key), key)

    # -- key handlers

    def on_data_table_row_selected(self, event: DataTable.RowSelected) -> None:
        self.action_explain()

    def action_explain(self) -> None:
        service, _ = self._get_selected_service()
        if service:
            self._show_in_detail_pane(self._stream_diagnosis_lines(service))

    def action_logs(self) -> None:
        service, _ = self._get_selected_service()
        if service:
            self._show_in_detail_pane(self._actions.logs(service))

    def action_order(self) -> None:
        self._sort = view_model.SORTS[(view_model.SORTS.index(self._sort) + 1) % len(view_model.SORTS)]
        self.draw()

    def action_prompt(self, action: str) -> None:
        self._prompt = (action, *self._get_selected_service())
        if action != "filter" and not self._prompt[1]:
            return
        field = self.query_one(Input)
        field.placeholder = _PROMPTS[action].format(self._prompt[2])
        field.value = self._filter if action == "filter" else ""
        field.add_class("open")
        field.focus()

    def on_input_changed(self, event: Input.Changed) -> None:
        """Apply the filter as the user types."""
        if self._prompt[0] == "filter" and event.input.has_class("open"):
            self._filter = event.value
            self.draw()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        action, service, name = self._prompt
        text = event.value.strip()
        self._close_input()
        if action == "scale" and text.isdecimal():
            self._show_in_detail_pane(
                self._run_action_and_report(self._actions.scale(service, int(text)), f"scaling {name} to {text} tasks")
            )
        elif action == "restart" and text.lower() in {"y", "yes"}:
            self._show_in_detail_pane(self._run_action_and_report(self._actions.restart(service), f"restarting {name}"))

    def action_close(self) -> None:
        """Close the most recently opened pane. If none is open, clear the filter."""
        if self.query_one(Input).has_class("open"):
            self._close_input()
        elif self.query_one("#detail").has_class("open"):
            self.workers.cancel_group(self, "detail")
            self.query_one("#detail").remove_class("open")
            self.query_one(DataTable).focus()
        else:
            self._filter = ""
            self.draw()

    def _close_input(self) -> None:
        self.query_one(Input).remove_class("open")
        self.query_one(DataTable).focus()

    # -- detail pane

    def _show_in_detail_pane(self, lines: AsyncGenerator[str]) -> None:
        """Replace the detail pane's contents with a stream of lines."""
        self.query_one("#detail", RichLog).clear().add_class("open")
        self.run_worker(self._write_to_detail_pane(lines), group="detail", exclusive=True)

    async def _write_to_detail_pane(self, lines: AsyncGenerator[str]) -> None:
        log = self.query_one("#detail", RichLog)
        try:
            async with aclosing(lines):
                async for line in lines:
                    log.write(Text(replace_control_chars(line)))
        except (SwarmError, TimeoutError) as error:
            log.write(Text(str(error) or "the request timed out", "bold red"))

    async def _stream_diagnosis_lines(self, service: str) -> AsyncGenerator[str]:
        text = await asyncio.wait_for(self._actions.why(service), RESPONSE_TIMEOUT_S)
        for line in text.splitlines():
            yield line

    async def _run_action_and_report(self, act: Awaitable[object], text: str) -> AsyncGenerator[str]:
        await asyncio.wait_for(act, RESPONSE_TIMEOUT_S)
        yield text


def _segments_to_rich_text(segments: Iterable[view_model.StyledTextSegment]) -> Text:
    return Text.assemble(
        *((replace_control_chars(segment.text), _STYLES[segment.style]) for segment in segments), no_wrap=True
    )
