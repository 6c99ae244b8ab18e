"""The databases that an application needs, and the attachments that connect it to them. Does no I/O."""

from __future__ import annotations

from swarmbus.features.releases.core.attachments import (
    Attachment,
    AttachmentRequest,
    add_attachment,
    list_attachments,
    list_stored_requests,
    parse_requests,
    without_attachments,
)
from swarmbus.features.releases.core.database_needs import (
    RECIPE_KINDS,
    DatabaseKind,
    DatabaseNeed,
    DatabaseSetup,
    KnownDatabase,
)

__all__ = [
    "RECIPE_KINDS",
    "Attachment",
    "AttachmentRequest",
    "DatabaseKind",
    "DatabaseNeed",
    "DatabaseSetup",
    "KnownDatabase",
    "add_attachment",
    "list_attachments",
    "list_stored_requests",
    "parse_requests",
    "without_attachments",
]
