"""Tests the dashboard's task shell in a real browser. The output of shells and editors must render as in a terminal."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.clients.page_browser import CHROMIUM, WAIT_MS, chromium, opened, sign_in
from tests.support.hosts.ports import free_remote_api
from tests.support.inputs.sample_cluster import sample_cluster, served
from tests.support.nodes.swarm import Swarm

pytestmark = [
    pytest.mark.timeout(180),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
RENDER_SCRIPT = """async ([rows, columns, text]) => {
  const { Screen } = await import("/ui/terminal_emulator.js"), said = [];
  const screen = new Screen(rows, columns, (answer) => said.push(answer));
  for (const byte of new TextEncoder().encode(text)) screen.write(new Uint8Array([byte])); // one byte at a time
  const lines = screen.lines.map((line) => line.map((cell) => cell.char).join("").trimEnd());
  return { lines, kept: screen.scrollback.length, at: [screen.y, screen.x], said, look: screen.lines[0][0].style };
}"""


CASES = (
    ("one\r\ntwo", ["one", "two", "", ""]),
    ("a\r\nb\r\nc\r\nd\r\ne", ["b", "c", "d", "e"]),
    ("0123456789ab", ["0123456789", "ab", "", ""]),
    ("0123456789\r\nx", ["0123456789", "x", "", ""]),
    ("\x1b[?7l0123456789ab", ["012345678b", "", "", ""]),
    ("abc\b\bX\tY", ["aXc     Y", "", "", ""]),
    ("abc\x1b[2;3Hd\x1b[Ae\x1b[1Gf", ["fbce", "  d", "", ""]),
    ("abcdef\x1b[3G\x1b[K", ["ab", "", "", ""]),
    ("abcdef\x1b[3G\x1b[1K", ["   def", "", "", ""]),
    ("ab\r\ncd\r\nef\x1b[2;1H\x1b[J", ["ab", "", "", ""]),
    ("ab\r\ncd\x1b[2J\x1b[Hx", ["x", "", "", ""]),
    ("abcdef\x1b[2G\x1b[2P", ["adef", "", "", ""]),
    ("abcdef\x1b[2G\x1b[2@X", ["aX bcdef", "", "", ""]),
    ("abcdef\x1b[2G\x1b[3X", ["a   ef", "", "", ""]),
    ("abc\x1b[4h\x1b[1GX", ["Xabc", "", "", ""]),
    ("a\r\nb\r\nc\r\nd\x1b[2;1H\x1b[M", ["a", "c", "d", ""]),
    ("a\r\nb\r\nc\r\nd\x1b[2;1H\x1b[L", ["a", "", "b", "c"]),
    ("a\r\nb\r\nc\r\nd\x1b[2;3r\x1b[3;1H\nX", ["a", "c", "X", "d"]),
    ("a\r\nb\x1b[H\x1bMX", ["X", "a", "b", ""]),
    ("ab\x1b7\x1b[3;1Hcd\x1b8X", ["abX", "", "cd", ""]),
    ("shell\x1b[?1049heditor\x1b[?1049l$", ["shell$", "", "", ""]),
    ("\x1b(0lqk\x1b(B|", ["┌─┐|", "", "", ""]),
    ("\x1b]0;a title\x07x\x1b]8;;http://a\x1b\\y", ["xy", "", "", ""]),
    ("grüße 日本x", ["grüße 日本", "x", "", ""]),
    ("e\u0301-", ["e\u0301-", "", "", ""]),
    ("x\x1b[4b", ["xxxxx", "", "", ""]),
    ("ab\x1b[1\rX;31mc", [";31mc", "", "", ""]),
    ("\x1bPq…\x1b\\x\x1b[>4;2mx\x1b[2 qx", ["xxx", "", "", ""]),
)
"""Pairs of the text written to a screen of four rows and ten columns, and the expected contents."""


def test_terminal_emulator_renders_output_like_terminal() -> None:
    with served({"/ui/pictures": sample_cluster().dashboard_state()}) as address, chromium() as browser:
        page = opened(browser, address)
        rendered = [(text, page.evaluate(RENDER_SCRIPT, [4, 10, text])["lines"]) for text, _ in CASES]
        assert rendered == [*CASES]
        seen = page.evaluate(RENDER_SCRIPT, [4, 10, "\x1b[1;31;48;5;208mx\x1b[39;22my\x1b[0m\x1b[6n\x1b[c"])
        assert seen["look"] == {"bold": True, "foreground": 1, "background": "rgb(255 135 0)"}
        assert seen["said"] == ["\x1b[1;3R", "\x1b[?62;22c"]
        assert page.evaluate(RENDER_SCRIPT, [4, 10, "a\n" * 10])["kept"] == 7
        assert page.evaluate(RENDER_SCRIPT, [4, 10, "\x1b[?1049h" + "a\n" * 10])["kept"] == 0


def test_dashboard_shell_opens_accepts_input_and_closes(tmp_path: Path) -> None:
    address, token = free_remote_api(), tmp_path / "token"
    token.write_text("open sesame")
    with Swarm(tmp_path) as swarm, chromium() as browser:
        node = swarm.start("alpha", "--listen-http", address, "--http-token-file", str(token))
        node.swarmctl("service", "create", "--name", "web", "--driver", "process", "--", "sleep", "1000")
        task = json.loads(node.swarmctl("service", "ps", "--json", "web"))[0]["id"]
        page = opened(browser, f"http://{address}/#/task/{task}")
        expect(page.get_by_role("link", name="Shell")).to_have_count(0)
        sign_in(page)
        page.get_by_role("link", name="Shell").click()
        terminal = page.locator(".terminal")
        expect(terminal).to_contain_text("$", timeout=4 * WAIT_MS)
        typed = page.get_by_label("Terminal for web.1")
        expect(typed).to_be_focused()
        page.keyboard.type("echo gr$((1 + 1))n; stty size; cat")
        page.keyboard.press("Enter")
        expect(terminal).to_contain_text("gr2n")
        page.keyboard.type("Zeile ü")
        page.keyboard.press("Enter")
        expect(terminal.get_by_text("Zeile ü")).to_have_count(2)
        page.keyboard.press("Control+c")
        expect(terminal).to_contain_text("^C")
        page.keyboard.press("Shift+Tab")
        expect(typed).not_to_be_focused()
        typed.focus()
        page.keyboard.type("exit 3")
        page.keyboard.press("Enter")
        expect(terminal).to_contain_text("The shell exited with code 3.")
        page.get_by_role("button", name="Reconnect").click()
        expect(page.locator(".terminal .cursor")).to_have_count(1)
        page.locator("#close").click()
        expect(page.locator("#panel")).to_be_hidden()
