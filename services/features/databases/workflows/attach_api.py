"""The Python API for attachments. It is separate from ``management``, because it loads the code for releases."""

from __future__ import annotations

from collections.abc import Mapping

from swarmbus.client.client import Client
from swarmbus.features.databases.workflows import attachments
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, Workflow


@Workflow
async def attach_database(
    client: Client,
    name: str,
    app: str,
    *,
    prefix: str = "",
    variables: Mapping[str, str] | None = None,
    progress: ProgressCallback | None = None,
) -> None:
    """Give an application the address of a database, and wait for its services, as ``swarmctl db attach`` does.

    ``variables`` has the templates of ``--env``, such as ``{"DB_HOST": "{host}"}``. Raises NotFound, InvalidArgument,
    PermissionDenied, or FailedPrecondition.
    """
    context = Context(client, CallbackReporter(progress))
    await attachments.attach_database(context, name, app, prefix=prefix, variables=variables)
