"""The control API messages that start, follow, and list the releases of a stack."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.messages.runner import JobRequest, declare_job_call
from swarmbus.kit.model.releases.build_records import BuildRecord
from swarmbus.kit.model.releases.records import Release, ReleaseError, ReleasePlan, ReleaseStatus
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.value import Value

PLAN_BYTES_MAX: Final = 3 << 20
PACKED_PLAN_BYTES_MAX: Final = 768 << 10
"""The size limit of a plan after compression."""
ROTATIONS_FIELD: Final = "StartReleaseRequest.plan.rotations"


class StartReleaseRequest(Order):
    """Record a release, which the leader then runs with the caller's permissions.

    The call fails with Unimplemented if the client must run the release itself, as in safe mode.
    """

    plan: ReleasePlan
    request_id: str = ""
    reads_apps: bool = False
    """Set by every client but that of 0.5.0, which plans as if an application had no record."""


class ReportRejectionRequest(Order):
    """Record that a deployment was rejected or superseded, so that the next rollback undoes no other deployment."""

    stack: str
    is_handled: bool = False
    """Whether to remove one such record instead, because a rollback has reacted to it."""


class ReleaseRequest(Value):
    """Get one release of a stack."""

    stack: str
    number: int


class ReleaseReply(Value):
    release: Release
    plan: ReleasePlan | None = None
    """The plan. It has the stack file only if the caller may deploy all of its services, and never a registry login."""
    errors: tuple[ReleaseError, ...] = ()
    warnings: tuple[str, ...] = ()
    untrusted_author: str = ""
    """If the caller is an admin, the operator who supplied the file. Nothing proves that the file matches the specs."""


class ListReleasesRequest(Value):
    """List the retained releases of a stack, oldest first."""

    stack: str
    stale: bool = False


class ReleaseList(Value):
    releases: tuple[Release, ...] = ()


class FollowReleaseRequest(Value):
    """Wait briefly for the events of the caller's own release that follow ``cursor``, from the previous reply."""

    stack: str
    number: int
    cursor: str = ""


class ReleaseEvent(Value):
    """One line of a release's progress. Events are for display, and are lost when the leader changes."""

    note: str = ""
    applied_id: str = ""
    """The ID of a service that was created, updated, or left unchanged."""
    waits_for: str = ""
    """The name of the service that the following ``progress`` events describe."""
    progress: Progress | None = None
    error: ReleaseError | None = None
    is_verifying: bool = False
    """Whether all steps have been applied, so that the following events describe the verification."""


class ReleaseProgress(Value):
    cursor: str = ""
    events: tuple[ReleaseEvent, ...] = ()
    status: ReleaseStatus | None = None
    """The stored status, or None if more events precede it."""


class SaveBuildRequest(Order):
    """Store the record of a failed build, or of an image in one of the stack's releases."""

    stack: str
    record: BuildRecord


class ListBuildsRequest(Value):
    """List the build records of a stack's images, oldest first. An empty digest selects the failed build."""

    stack: str
    digests: tuple[str, ...] = ()


class BuildList(Value):
    records: tuple[BuildRecord, ...] = ()


class SaveStatusRequest(JobRequest):
    """Store the status of the release that a job runs."""

    status: ReleaseStatus


class ServiceNames(JobRequest):
    """Services of the release that a job runs. A request has those that the job already knows."""

    names: tuple[str, ...] = ()


SAVE_STATUS = declare_job_call("runner.save_release_status", SaveStatusRequest, Empty)
WAIT_FOR_SUPERSEDED = declare_job_call("runner.wait_for_superseded", ServiceNames, ServiceNames)
FIND_VERIFIED = declare_job_call("runner.find_verified", JobRequest, ServiceNames)
SAVE_BUILD = declare_user_write("control.save_build_record", SaveBuildRequest, Empty)
LIST_BUILDS = declare_user_query("control.list_build_records", ListBuildsRequest, BuildList)
START_RELEASE = declare_user_write("control.start_release", StartReleaseRequest, ReleaseReply)
REPORT_REJECTION = declare_user_write("control.report_rejection", ReportRejectionRequest, Empty)
FOLLOW_RELEASE = declare_user_query("control.follow_release", FollowReleaseRequest, ReleaseProgress)
GET_RELEASE = declare_user_query("control.get_release", ReleaseRequest, ReleaseReply)
LIST_RELEASES = declare_user_query("control.list_releases", ListReleasesRequest, ReleaseList)
