"""The client API for the releases of stacks."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages import releases
from swarmbus.kit.model.previous_release.nodes import build_outdated_manager_error
from swarmbus.kit.model.previous_release.unknown_fields import ignore_unknown_field
from swarmbus.kit.model.releases.build_records import BuildRecord, format_builds
from swarmbus.kit.model.releases.records import Release, ReleasePlan
from swarmbus.kit.model.syntax.image_names import split_image

_NEWER_PLAN_FIELDS = tuple(f"StartReleaseRequest.plan.{name}" for name in ("drops_protections", "is_partial", "change"))


class Releases:
    """Reads the history of a stack. Available as ``client.releases``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def list(self, stack: str, *, stale: bool = False) -> tuple[Release, ...]:
        """Return a stack's retained releases, oldest first."""
        request = releases.ListReleasesRequest(stack=stack, stale=stale)
        return (await self._connection.call(releases.LIST_RELEASES, request)).releases

    async def get(self, stack: str, number: int) -> releases.ReleaseReply:
        """Return a release with its stack file, specs, and errors. Viewers can't call this. Raises NotFound."""
        return await self._connection.call(releases.GET_RELEASE, releases.ReleaseRequest(stack=stack, number=number))

    async def start(self, plan: ReleasePlan, *, request_id: str = "") -> Release:
        """Start a release on the leader. ``deploy_stack`` builds the plan and calls this."""
        request = releases.StartReleaseRequest(plan=plan, reads_apps=True)
        try:
            return (await self._connection.create(releases.START_RELEASE, request, request_id)).release
        except InvalidArgument as error:
            if not error.has_unknown_field("StartReleaseRequest.reads_apps", *_NEWER_PLAN_FIELDS):
                raise
        if plan.is_partial or plan.change:
            raise build_outdated_manager_error(plan.stack)
        request = releases.StartReleaseRequest(plan=replace(plan, drops_protections=False))
        return (await self._connection.create(releases.START_RELEASE, request, request_id)).release

    async def report_rejection(self, stack: str, *, is_handled: bool = False) -> None:
        """Record that a deployment was rejected or superseded, so that the next rollback changes nothing.

        That rollback removes the record with ``is_handled``.
        """
        request = releases.ReportRejectionRequest(stack=stack, is_handled=is_handled)
        await self._connection.order(releases.REPORT_REJECTION, request)

    async def follow(self, release: Release, cursor: str = "") -> releases.ReleaseProgress:
        """Wait up to two seconds for a release's next events, and return them with its status."""
        request = releases.FollowReleaseRequest(stack=release.stack, number=release.number, cursor=cursor)
        return await self._connection.call(releases.FOLLOW_RELEASE, request)

    async def read_build_log(self, stack: str, release: Release | None = None) -> str:
        """Return the build logs and versions of a release, or by default, the log of a build that has failed since."""
        images = release.images if release else {}
        digests = {split_image(each)[2] for each in images.values()} - {""} if release else {""}
        return format_builds(await self.list_builds(stack, digests), images)

    async def list_builds(self, stack: str, digests: Iterable[str]) -> tuple[BuildRecord, ...]:
        """Return the build records of a stack's images, oldest first."""
        request = releases.ListBuildsRequest(stack=stack, digests=tuple(digests))
        return (await self._connection.call(releases.LIST_BUILDS, request)).records

    async def save_build(self, stack: str, record: BuildRecord) -> None:
        """Store a build record. ``deploy_stack`` calls this."""
        request = releases.SaveBuildRequest(stack=stack, record=record)
        if record.input_digest or record.variables:
            with ignore_unknown_field("SaveBuildRequest.record.input_digest", "SaveBuildRequest.record.variables"):
                await self._connection.order(releases.SAVE_BUILD, request)
                return
        record = replace(record, input_digest="", variables=None)
        await self._connection.order(releases.SAVE_BUILD, replace(request, record=record))
