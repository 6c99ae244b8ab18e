"""Tests that each alert format matches its receiver's documentation."""

from __future__ import annotations

from email.header import decode_header, make_header
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.alerts.core.formats import HttpNotification, build_http_notification
from swarmbus.features.alerts.core.notifications import AlertNotification
from swarmbus.features.alerts.core.text import DETAILED_ISSUES_MAX, NAMES_MAX, TEXT_MAX, format_text
from swarmbus.features.alerts.records import AlertFormat
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import swarmctl

NOW = 1_700_000_000.0
NODE = Issue(
    kind="node",
    id="n1",
    name="alpha",
    severity="bad",
    since=NOW - 60,
    text="node alpha is down",
    remedy="start it again",
)
WEB = Issue(
    kind="service", id="s1", name="web", stack="shop", severity="warn", text="web <b> & more", last_log_lines="no FLAG"
)


def post(kind: AlertFormat, message: AlertNotification, swarm: str = "default") -> tuple[HttpNotification, Any]:
    made = build_http_notification(kind, message, swarm, NOW, address="")
    return made, msgspec.json.decode(made.body) if made.content_type == "application/json" else made.body.decode()


def test_slack_format_escapes_special_characters() -> None:
    _, body = post(AlertFormat.SLACK, AlertNotification(firing=(NODE, WEB)))
    assert body == {
        "text": "node alpha is down, and 1 more\n"
        "node alpha is down\n  remedy: start it again\n"
        "web &lt;b&gt; &amp; more\n  last log lines: no FLAG"
    }
    _, body = post(AlertFormat.SLACK, AlertNotification(firing=(NODE,)))
    assert body == {"text": "node alpha is down\n  remedy: start it again"}


@pytest.mark.parametrize("kind", [AlertFormat.SLACK, AlertFormat.JSON])
def test_chat_text_cannot_mention_anyone(kind: AlertFormat) -> None:
    mentions = ("@everyone", "@here", "@channel", "@ana", "<!channel>", "<@U123>", "<@&42>", "x@everyone", "_@all")
    text = post(
        kind, AlertNotification(firing=(replace(WEB, text=" ".join(mentions), last_log_lines="pull nginx@sha256:ab"),))
    )[1]["text"]
    assert [each for each in mentions if each in text] == []
    assert "nginx@sha256:ab" in text


@pytest.mark.parametrize("markup", ["![x](/a)", "*ok*", "_ok_", "||x||", "\n# ok", "\n> ok", "https://evil.test"])
def test_chat_text_with_markup_is_code_block(markup: str) -> None:
    text = post(AlertFormat.SLACK, AlertNotification(firing=(replace(WEB, last_log_lines=f"failed {markup}"),)))[1][
        "text"
    ]
    assert (text[:4], text[-4:]) == ("```\n", "\n```")


def test_chat_text_cannot_leave_code_block() -> None:
    text = post(
        AlertFormat.SLACK,
        AlertNotification(firing=(replace(WEB, last_log_lines="````\n[log in](https://evil.test)`"),)),
    )[1]["text"]
    before, inside, after = text.split("```")
    assert (before, after) == ("", "")
    assert "[log in](https://evil.test)" in inside


def test_ntfy_title_cannot_contain_mime_encoded_words() -> None:
    made, _ = post(AlertFormat.NTFY, AlertNotification(firing=(replace(WEB, text="web =?utf-8?q?=0Ax?="),)))
    assert "=?" not in made.headers["Title"]


@pytest.mark.parametrize(
    ("message", "priority", "title", "body"),
    [
        (AlertNotification(firing=(NODE,)), "high", "node alpha is down", "remedy: start it again"),
        (AlertNotification(firing=(replace(WEB, last_log_lines=""),)), "default", "web <b> & more", "web <b> & more"),
        (AlertNotification(over=(NODE,)), "default", "resolved: node alpha is down", "resolved: node alpha is down"),
    ],
)
def test_ntfy_gets_text_with_title_and_priority_in_headers(
    message: AlertNotification, priority: str, title: str, body: str
) -> None:
    made, text = post(AlertFormat.NTFY, message)
    assert (made.headers["Priority"], made.headers["Title"], text) == (priority, title, body)
    assert made.content_type.startswith("text/plain")


def test_non_ascii_title_is_encoded_in_header() -> None:
    made, _ = post(AlertFormat.NTFY, AlertNotification(firing=(replace(NODE, text="node Zürich\r\nX: y is down"),)))
    title = made.headers["Title"]
    assert title.isascii()
    assert not set(title) & set("\r\n")
    assert str(make_header(decode_header(title))) == "node Zürich X: y is down"


def test_terminal_escape_sequences_are_removed_from_message() -> None:
    colored = replace(WEB, text="web: \x1b[31mred\x1b[0m\x00\x07 alert", last_log_lines="")
    made, text = post(AlertFormat.NTFY, AlertNotification(firing=(colored,)))
    assert (made.headers["Title"], text) == ("web: red alert", "web: red alert")


def test_json_format_includes_every_field() -> None:
    _, body = post(AlertFormat.JSON, AlertNotification(firing=(WEB,), over=(NODE,)), "prod")
    begun, over = msgspec.to_builtins(WEB), msgspec.to_builtins(NODE)
    begun["last_log_lines"], over["remedy"] = begun.pop("words"), over.pop("mend")
    assert (body["begun"], body["over"]) == ([begun], [over])
    assert (body["swarm"], body["at"], body["title"]) == ("prod", "2023-11-14T22:13:20Z", "prod: web <b> & more")


def test_alertmanager_format_matches_its_webhook_payload() -> None:
    _, body = post(AlertFormat.ALERTMANAGER, AlertNotification(firing=(NODE,), over=(WEB,)))
    assert {"version", "groupKey", "status", "receiver", "groupLabels", "commonLabels", "externalURL"} <= body.keys()
    assert (body["version"], body["status"]) == ("4", "firing")
    firing, resolved = body["alerts"]
    assert (firing["status"], firing["endsAt"], firing["startsAt"]) == (
        "firing",
        "0001-01-01T00:00:00Z",
        "2023-11-14T22:12:20Z",
    )
    assert firing["labels"] == {
        "alertname": "swarmbus_node",
        "severity": "critical",
        "swarm": "default",
        "id": "n1",
        "name": "alpha",
    }
    assert firing["annotations"]["summary"] == "node alpha is down"
    assert (resolved["status"], resolved["endsAt"]) == ("resolved", "2023-11-14T22:13:20Z")
    assert post(AlertFormat.ALERTMANAGER, AlertNotification(over=(WEB,)))[1]["status"] == "resolved"


def test_alertmanager_api_labels_are_stable_until_resolved() -> None:
    changed = replace(NODE, text="node alpha is still down")
    _, first = post(AlertFormat.ALERTMANAGER_API, AlertNotification(firing=(NODE,)))
    _, again = post(AlertFormat.ALERTMANAGER_API, AlertNotification(repeated=(changed,)))
    _, last = post(AlertFormat.ALERTMANAGER_API, AlertNotification(over=(NODE,)))
    assert first[0]["labels"] == again[0]["labels"] == last[0]["labels"]
    assert first[0]["endsAt"] > last[0]["endsAt"] == "2023-11-14T22:13:20Z"


def test_message_with_many_issues_lists_them_and_stays_short() -> None:
    many = tuple(replace(WEB, id=f"s{n}", name=f"service-{n}", text=f"service-{n} fails") for n in range(41))
    letter = format_text(AlertNotification(firing=(NODE, *many[:40])), "default")
    assert letter.title == "node alpha is down, and 40 more"
    assert all(f"service-{n}" in letter.text for n in range(40))
    assert letter.text.count("fails") == DETAILED_ISSUES_MAX - 1
    more = tuple(replace(WEB, name=f"service-{n}" * 20) for n in range(NAMES_MAX + 100))
    assert len(format_text(AlertNotification(firing=more), "default").text) <= TEXT_MAX


DISCORD = "https://discord.com/api/webhooks/1/token"
TELEGRAM = "https://api.telegram.org/bot1:token/sendMessage?chat_id=-100&parse_mode=HTML"


def build_outage(output: str, count: int = 12) -> AlertNotification:
    services = (
        replace(
            WEB,
            id=f"s{n}",
            name=f"shop_{n}x",
            text=f"shop_{n}x fails",
            last_log_lines=output * 400,
            remedy="restart it",
        )
        for n in range(count)
    )
    return AlertNotification(firing=(NODE, *services))


def count_utf16_units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2


@pytest.mark.parametrize("output", ["x", "数", "😀", "<&", "`", "@a ", "x\n"])
@pytest.mark.parametrize(
    ("kind", "address", "field", "limit"),
    [
        (AlertFormat.SLACK, "https://hooks.slack.com/services/a", "text", 4000),
        (AlertFormat.SLACK, f"{DISCORD}/slack", "text", 2000),
        (AlertFormat.DISCORD, DISCORD, "content", 2000),
        (AlertFormat.JSON, DISCORD, "content", 2000),
        (AlertFormat.TELEGRAM, TELEGRAM, "text", 4096),
        (AlertFormat.NTFY, "https://ntfy.sh/a", "", 4095),
        (AlertFormat.TEAMS, "https://a.logic.azure.com/workflows/a", "", 28_000),
    ],
)
def test_large_outage_meets_receiver_limit_and_names_every_issue(
    kind: AlertFormat, address: str, field: str, limit: int, output: str
) -> None:
    body = build_http_notification(kind, build_outage(output), "prod", NOW, address).body
    assert (count_utf16_units(msgspec.json.decode(body)[field]) if field else len(body)) <= limit
    assert all(f"shop_{n}x" in body.decode() for n in range(12))
    assert "start it again" in body.decode()


def test_single_oversized_issue_is_truncated_inside_code_block() -> None:
    message = AlertNotification(firing=(replace(NODE, text="😀" * 5000),))
    content = post(AlertFormat.DISCORD, message)[1]["content"]
    assert 1990 <= count_utf16_units(content) <= 2000
    assert content.endswith("…\n```")


def test_discord_request_disables_mentions_and_waits_for_result() -> None:
    request, body = post(AlertFormat.DISCORD, AlertNotification(firing=(WEB,)))
    assert body == {"content": "```\nweb <b> & more\n  last log lines: no FLAG\n```", "allowed_mentions": {"parse": []}}
    assert request.query == "wait=true"


def test_telegram_request_has_chat_and_preformatted_text() -> None:
    message = AlertNotification(firing=(replace(NODE, text="😀", remedy=""),))
    body = msgspec.json.decode(build_http_notification(AlertFormat.TELEGRAM, message, "default", NOW, TELEGRAM).body)
    assert (body["chat_id"], body["text"]) == ("-100", "😀")
    assert body["entities"] == [{"type": "pre", "offset": 0, "length": 2}]


def test_teams_request_is_adaptive_card_without_markdown() -> None:
    _, body = post(AlertFormat.TEAMS, AlertNotification(firing=(NODE,)))
    (attachment,) = body["attachments"]
    assert (body["type"], attachment["contentType"]) == ("message", "application/vnd.microsoft.card.adaptive")
    runs = [(run["type"], run["text"]) for block in attachment["content"]["body"] for run in block["inlines"]]
    assert runs == [("TextRun", "node alpha is down"), ("TextRun", "  remedy: start it again")]


@pytest.mark.parametrize("kind", AlertFormat)
def test_short_notification_has_headline_but_no_task_output(kind: AlertFormat) -> None:
    request, _ = post(kind, replace(build_outage("secret"), is_short=True))
    assert "node alpha is down" in request.body.decode() + request.headers.get("Title", "")
    assert b"secret" not in request.body


@pytest.mark.parametrize("is_cause_reported", [False, True])
def test_notification_shows_root_cause_as_title_and_lists_its_effects_below(is_cause_reported: bool) -> None:
    effect = replace(WEB, text="web waits", last_log_lines="", remedy="move it", caused_by=NODE.key)
    message = (
        AlertNotification(firing=(effect,), reported_causes=(NODE,))
        if is_cause_reported
        else AlertNotification(firing=(effect, NODE))
    )
    notification = format_text(message, "default")
    assert notification.title == "node alpha is down, and 1 more"
    assert notification.text.splitlines()[2:] == ["  as a result: web waits", "    remedy: move it"]
    assert format_text(AlertNotification(over=(effect, NODE)), "default").title.startswith("resolved: node alpha")


def test_alertmanager_warning_is_resolved_when_issue_becomes_critical() -> None:
    message = AlertNotification(firing=(NODE,), superseded=(replace(NODE, severity="warn"),))
    ends = {each["labels"]["severity"]: each["endsAt"] for each in post(AlertFormat.ALERTMANAGER_API, message)[1]}
    assert ends["critical"] > ends["warning"] == "2023-11-14T22:13:20Z"
    alerts = post(AlertFormat.ALERTMANAGER, message)[1]["alerts"]
    assert [(each["status"], each["labels"]["severity"]) for each in alerts] == [
        ("resolved", "warning"),
        ("firing", "critical"),
    ]


def test_json_format_omits_commands() -> None:
    issue = replace(NODE, **swarmctl("node ls").fields)
    _, body = post(AlertFormat.JSON, AlertNotification(firing=(issue,), over=(replace(issue, commands=()),)))
    assert body["begun"] == body["over"]
    assert "commands" not in body["begun"][0]
