"""Tests when a followed branch is deployed, and which settings and webhooks are accepted."""

from __future__ import annotations

import asyncio
import hmac
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.git.follow.decisions import advance_follow, apply_report, assign_work
from swarmbus.features.applications.git.follow.records import Follow, Proposal
from swarmbus.features.applications.git.follow.settings import merge_settings
from swarmbus.features.applications.git.follow.webhook import WebhookReceiver
from swarmbus.features.applications.git.follow.workflow import list_firewall_hints
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.releases.records import Release, ReleaseState
from swarmbus.kit.model.states import Role
from tests.support.running import run_async
from tests.unit.kit.test_host_firewall import node

SETTINGS = messages.FollowSettings(id="s", url="https://example.org/shop.git", branch="main", token="hidden")
IDLE = Follow(app="shop", name="git-shop", webhook_secret="", settings=SETTINGS)
FAULT = {"error": "no leader", "is_retryable": True}
SIGNATURE = hmac.new(b"key", b"{}", "sha256").hexdigest()


def poll(follow: Follow, commit: str, *releases: Release, task: str = "t", now: float = 1.0, **result: Any) -> Follow:
    results = (messages.FollowerResult(job_id=str(follow.attempt.number), **result),) if result else ()
    polled = messages.BranchPoll(settings_id="s", commit=commit)
    report = messages.FollowerReport(stack="shop", task_id=task, poll=polled, results=results)
    return apply_report(follow, report, releases, now)


def release(commit: str, state: str = "succeeded", number: int = 1, **fields: Any) -> Release:
    fields |= {"commit": commit, "state": ReleaseState(state), "number": number}
    return Release(id="r", stack="shop", by="", started_at=0.0, **fields)


def test_follow_deploys_only_last_of_commits_that_arrive_during_deployment() -> None:
    started = poll(IDLE, "a")
    assert poll(started, "b") == started
    assert [each.commit for each in assign_work(poll(started, "c", release("a"), error=""), "t").jobs] == ["c"]


def test_follow_keeps_rollback_after_restart_until_branch_moves() -> None:
    history = release("b"), release("a", number=2, restores=1)
    done = poll(poll(IDLE, "b"), "b", history[0], error="")
    assert poll(done, "b", *history, task="new").attempt == replace(done.attempt, state="replaced")
    assert poll(done, "a", *history).attempt.state == "deploying"


@pytest.mark.parametrize(("result", "attempts"), [({"error": "no Procfile"}, 1), (FAULT, 4)])
def test_follow_retries_only_faults(result: dict[str, Any], attempts: int) -> None:
    follow = IDLE
    for minute in range(30):
        follow = poll(follow, "a", now=60.0 * minute, **result)
    assert (follow.attempt.state, follow.attempt.number) == ("failed", attempts)


def test_follow_waits_for_other_release_without_using_retries() -> None:
    assert poll(IDLE, "a", release("z", "deploying")) == IDLE
    waiting = poll(poll(IDLE, "a"), "a", release("z", "deploying"), **FAULT)
    assert (waiting.attempt.state, waiting.attempt.retries) == ("waiting", 0)
    assert poll(waiting, "a", release("z")).attempt.state == "deploying"


@pytest.mark.parametrize(
    ("later", "state"),
    [
        (release("a", number=2, is_dirty=True), "replaced"),
        (release("z", "rolled back", 2), "deployed"),
        (release("", number=2, is_partial=True), "deployed"),
    ],
)
def test_follow_reports_commit_as_deployed_only_while_live(later: Release, state: str) -> None:
    assert poll(poll(IDLE, "a"), "a", release("a"), later, error="").attempt.state == state


def test_follow_does_not_count_uncommitted_deployment_as_its_own() -> None:
    assert poll(poll(IDLE, "a"), "a", release("a", is_dirty=True), **FAULT).attempt.number == 2


def test_follow_does_not_undo_rollback_before_retry() -> None:
    retrying = poll(poll(IDLE, "a"), "a", **FAULT)
    assert poll(retrying, "a", release("z", restores=1), now=999.0).attempt.state == "failed"


def test_follow_does_not_undo_rollback_during_build() -> None:
    assert poll(poll(IDLE, "a"), "a", release("z", restores=1), **FAULT).attempt.state == "failed"


@pytest.mark.parametrize("interruption", [{"task": "new"}, FAULT])
@pytest.mark.parametrize(
    ("outcome", "state"),
    [("succeeded", "deployed"), ("rolled back", "failed"), ("superseded", "failed"), ("deploying", "deploying")],
)
def test_interrupted_follower_reports_result_of_release(interruption: dict[str, Any], outcome: str, state: str) -> None:
    follow = poll(poll(IDLE, "a"), "a", release("a", outcome), **interruption)
    assert (follow.attempt.state, assign_work(follow, "new").jobs) == (state, ())


def test_interrupted_follower_ignores_earlier_release_of_commit() -> None:
    assert poll(poll(IDLE, "a", release("a")), "a", release("a"), task="new").attempt.state == "retrying"


def test_abandoned_follow_applies_once_shared_or_expires() -> None:
    new = replace(IDLE, settings=None, proposal=Proposal(settings=SETTINGS, expires_at=5.0, is_verified=True))
    assert advance_follow(new, 9.0, has_app=True, is_shared=False, is_releasing=True) == new
    assert advance_follow(new, 9.0, has_app=True, is_shared=True, is_releasing=False) == replace(IDLE, has_app=True)
    assert advance_follow(new, 9.0, has_app=True, is_shared=False, is_releasing=False) is None


@pytest.mark.parametrize(
    ("url", "token"),
    [("https://example.org/new", "hidden"), ("https://example.com/a", ""), ("http://example.org/a", "")],
)
def test_follow_keeps_token_only_for_same_server(url: str, token: str) -> None:
    merged = merge_settings(SETTINGS, messages.FollowRequest(stack="shop", url=url), "s")
    assert merged == replace(SETTINGS, url=url, token=token)


@pytest.mark.parametrize(
    "field",
    [
        *({"url": x} for x in ("https://hidden@example.org/a", "git@example.org:a", "file:///a", "https://a/b?hidden")),
        *({"branch": each} for each in ("", "-x", "a b", "a*", "a..b")),
        *({"path": each} for each in ("/web", "..", "web/../..")),
        *({"token": each} for each in ("", "hidden\nhidden")),
        {"webhook_host": "*.example.org"},
    ],
)
def test_follow_rejects_invalid_settings(field: dict[str, str]) -> None:
    with pytest.raises(InvalidArgument) as caught:
        merge_settings(None, messages.FollowRequest(**{"stack": "shop", "url": SETTINGS.url, **field}), "s")
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize(
    "body", ["Content-Length: 2\r\n\r\n{}", "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n"]
)
@pytest.mark.parametrize(
    ("secret", "header", "code"),
    [
        (b"key", f"X-Hub-Signature-256: sha256={SIGNATURE}", 200),
        (b"key", f"X-Gitea-Signature: {SIGNATURE}", 200),
        (b"key", "X-Gitlab-Token: key", 200),
        (b"other", f"X-Gitea-Signature: {SIGNATURE}", 403),
        (b"key", "X-Gitlab-Token: é", 403),
        (b"", "Accept: */*", 403),
    ],
)
def test_webhook_triggers_poll_only_when_signed(body: str, secret: bytes, header: str, code: int) -> None:
    receiver, writer = WebhookReceiver(trigger := Mock()), Mock(asyncio.StreamWriter)
    receiver.secret = secret

    async def send() -> None:
        reader = asyncio.StreamReader()
        reader.feed_data(f"POST /shop HTTP/1.1\r\nHost: hooks.test\r\n{header}\r\n{body}".encode())
        await receiver.serve(reader, writer)

    run_async(send())
    assert (int(writer.write.call_args.args[0].split()[1]), trigger.called) == (code, code == 200)


@pytest.mark.parametrize(
    ("tool", "command"),
    [
        ("ufw allow", "ufw allow from 169.254.0.0/16 to any port 4242 proto tcp"),
        ("nft inet filter input", "nft insert rule inet filter input ip saddr 169.254.0.0/16 tcp dport 4242 accept"),
        ("iptables filter INPUT", "iptables -I INPUT -s 169.254.0.0/16 -p tcp --dport 4242 -j ACCEPT"),
        ("firewalld public allow", "family=ipv4 source address=169.254.0.0/16 port port=4242 protocol=tcp accept"),
    ],
)
def test_follow_suggests_firewall_rule_that_admits_only_tasks(tool: str, command: str) -> None:
    nodes = node(1), node(2, f"HostFirewall/4/tcp/closed/23-65535/{tool}")
    (hint,) = list_firewall_hints(replace(each, role=Role.MANAGER, remote_addr="10.0.0.1:4242") for each in nodes)
    assert command in hint
