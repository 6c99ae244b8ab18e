"""Creates, updates, or removes the backup job of an operator's database, as an operation in the cluster's own name."""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.core.operator_backups import JOB_KIND, JobRequest
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.workflows import lifecycle, remote_backup
from swarmbus.features.databases.workflows.records import find_record
from swarmbus.features.databases.workflows.runtimes import fetch_stored_locks, resolve_database_image, reuse_images
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.model.stored_operations import OperationScope
from swarmbus.operations.context import Context
from swarmbus.operations.images.push import copy_image_to_cluster
from swarmbus.operations.stored.kinds import Journal, OperationKind

_TIMEOUT_S: Final = 1800.0


async def _update_job(context: Context, request: JobRequest, _: Journal[None]) -> None:
    server = await lifecycle.find_service(context.client, request.name)
    has_label = server is not None and DEFINITION_LABEL in server.spec.annotations.labels
    if not has_label and await find_record(context.client, request.name) is None:
        await remote_backup.remove_backups(context, request.name)
        return
    database = await lifecycle.get_database(context, request.name)
    with reuse_images({}, may_download=False):
        try:
            await remote_backup.upload_job_runtime(context, database)
        except FailedPrecondition:
            # The job runs as the node's user, and the leader can't download. The server's image has the same packages.
            # Its digest comes from the cluster's lock, never from the operator's spec, so they can't be substituted.
            await copy_image_to_cluster(context, resolve_database_image(database, await fetch_stored_locks(context)))
        await remote_backup.apply_backups(context, database)
    await remote_backup.start_first_backup(context, database)


UPDATE_JOB: Final = OperationKind(
    name=JOB_KIND,
    arguments=JobRequest,
    checkpoint=type(None),
    result=type(None),
    describe=lambda request: OperationScope(
        title=f"update of the backup job of database {request.name}",
        subjects=(request.subject,),
        timeout_s=_TIMEOUT_S,
        remedy=suggest("the cluster tries again; or, as an admin, run ", swarmctl("db backup", request.name)),
    ),
    run=_update_job,
    role=UserRole.ADMIN,
)
