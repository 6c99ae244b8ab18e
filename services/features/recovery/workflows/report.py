"""Requests the status of cluster backups. Deployments load this module, so it imports little."""

from __future__ import annotations

from typing import Final

from swarmbus.client.client import call_method
from swarmbus.features.recovery.messages import GET_REPORT, BackupReport
from swarmbus.kit.messages.method import Empty
from swarmbus.operations.context import Context

ENABLE_COMMAND: Final = "swarmctl backup enable s3://HOST/BUCKET --kit recovery.kit"


async def fetch_report(context: Context) -> BackupReport:
    return await call_method(context.client, GET_REPORT, Empty())
