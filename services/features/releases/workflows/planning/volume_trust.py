"""Keeps a deployment from giving an admin-only process the files that an operator could have written.

Such a file can be code that the application loads, or a symbolic link to one of the process's secrets.
"""

from __future__ import annotations

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.storage.local_volumes import get_volume_key, list_volume_sources
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.persistent_paths import build_mount
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.spec.stack.file import StackFile


async def check_volume_trust(context: Context, file: StackFile, *, is_confirmed: bool) -> str:
    """Return a warning if an admin-only process gains such a volume. Raises FailedPrecondition unless confirmed."""
    processes = [each for each in file.services if is_app_process(each) and list_volume_sources(each.task)]
    if not processes or await context.get_role() is not UserRole.ADMIN:
        return ""
    if not (reason := await describe_operator_access(context, file.name)):
        return ""
    current = [each.spec for each in await context.client.services.list()]
    admin_only = await fetch_admin_only(context, file.services)
    protected, exposed = set[str](), set[str]()
    for spec in current:
        (protected if admin_only.describe(spec, is_current=True) else exposed).update(list_volume_sources(spec.task))
    # An operator can fill an unused volume too, and the names of those for persistent paths are predictable.
    persistent = {
        build_mount(file.name, x.rstrip("/") if x.startswith("/") else "").source for x in file.persistent_paths
    }
    exposed |= persistent & {get_volume_key(each.held).name for each in await list_local_volumes(context.client)}
    for spec in processes:
        names = sorted(exposed.intersection(list_volume_sources(spec.task)) - protected)
        if names and (privilege := admin_only.describe(spec)):
            problem = f"{spec.annotations.name} {privilege}, and would mount volume {', '.join(names)}, but {reason}"
            if is_confirmed:
                return problem
            error = FailedPrecondition(problem)
            error.add_note("a file or a symbolic link on that volume could run code with the service's privileges")
            error.add_note("if you trust the volume's files, confirm that with --drop-settings")
            raise error
    return ""
