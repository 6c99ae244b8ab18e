"""The control API messages for followed branches."""

from __future__ import annotations

from enum import StrEnum

from msgspec.structs import replace

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.model.syntax.time_format import format_age
from swarmbus.kit.model.value import Value


class FollowState(StrEnum):
    WAITING = "waiting"
    """The settings aren't verified yet, or another release is in progress."""
    DEPLOYING = "deploying"
    DEPLOYED = "deployed"
    REPLACED = "replaced"
    """The commit was deployed, but a rollback or another deployment has replaced it."""
    RETRYING = "retrying"
    FAILED = "failed"
    PAUSED = "paused"


class FollowSettings(Value):
    """The result of one ``git follow`` command. Only the leader and the follower have it."""

    id: str
    url: str
    branch: str = ""
    """Empty until the follower has found the repository's default branch."""
    path: str = ""
    token: str = ""
    webhook_host: str = ""


class FollowRequest(Order):
    """Propose settings, which apply once the follower has verified them. None keeps a setting."""

    stack: str
    url: str
    branch: str | None = None
    path: str | None = None
    token: str | None = None
    webhook_host: str | None = None
    settings_id: str = ""


class UnfollowRequest(Order):
    """Stop following a branch or, with ``settings_id``, only withdraw that proposal."""

    stack: str
    settings_id: str = ""
    force: bool = False
    """Whether to stop the follower's active release, which needs its user both to finish and to roll back."""


class RetryFollowRequest(Order):
    """Deploy the branch's current commit again."""

    stack: str


class ListFollowsRequest(Value):
    """List the followed branches of the caller's stacks, or that of one stack."""

    stack: str = ""
    stale: bool = False


class FollowStatus(Value):
    app: str
    url: str
    branch: str
    path: str
    webhook: str
    state: FollowState
    commit: str
    """The last commit that the follower tried to deploy. After a failure or a rollback, another one is live."""
    polled_at: float
    """0 until this leader has received a poll."""
    error: str
    service: str

    @property
    def id(self) -> str:
        return self.app

    def format_poll(self, now: float) -> str:
        return f"{format_age(now - self.polled_at)} ago" if self.polled_at else "not yet"

    def describe(self, now: float) -> str:
        commit = f"{self.commit[:7]} {self.state}".strip()
        text = f"{self.branch or 'the default branch'} of {self.url}: {commit}; last poll: {self.format_poll(now)}"
        return f"{text}; error: {self.error}" if self.error else text


class FollowList(Value):
    """Only an operator or admin who names a stack gets more than ``follows``."""

    follows: tuple[FollowStatus, ...] = ()
    settings_id: str = ""
    proposal_id: str = ""
    rejection: str = ""
    webhook_secret: str = ""
    """Only admins get it."""
    needs_sharing: bool = False
    """Whether the proposal is verified, and waits until the application is shared."""
    output: str = ""
    """The last lines of the last finished deployment."""


class FollowerJob(Value):
    id: str
    settings: FollowSettings
    commit: str = ""
    """The commit to deploy. Without one, the job verifies the settings."""
    checks_commit: bool = False


class FollowerResult(Value):
    job_id: str
    error: str = ""
    """The message, followed by one line for each hint."""
    is_retryable: bool = False
    branch: str = ""
    output: str = ""


class BranchPoll(Value):
    settings_id: str
    commit: str = ""
    error: str = ""


class FollowerReport(Value):
    """Report the follower's last poll and finished jobs, and get its work. Only the follower may call this."""

    stack: str
    task_id: str
    poll: BranchPoll | None = None
    poll_age_s: float = 0.0
    results: tuple[FollowerResult, ...] = ()


class FollowerWork(Value):
    settings: FollowSettings | None = None
    webhook_secret: str = ""
    jobs: tuple[FollowerJob, ...] = ()


FOLLOW_BRANCH = declare_user_write("control.follow_branch", FollowRequest, Empty)
UNFOLLOW_BRANCH = declare_user_write("control.unfollow_branch", UnfollowRequest, Empty)
RETRY_BRANCH = declare_user_write("control.retry_branch", RetryFollowRequest, Empty)
LIST_FOLLOWS = declare_user_query("control.list_follows", ListFollowsRequest, FollowList)
REPORT_FOLLOWER = replace(declare_user_write("control.report_follower", FollowerReport, FollowerWork), idempotent=True)
