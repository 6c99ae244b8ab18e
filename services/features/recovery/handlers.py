"""Serves the requests of ``swarmctl backup enable`` and ``swarmctl backup status`` in the dispatcher."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.features.recovery.core.gaps import list_file_gaps
from swarmbus.features.recovery.core.settings import read_kit_secrets
from swarmbus.features.recovery.core.status import build_report
from swarmbus.features.recovery.messages import GET_REPORT, READ_KIT_SECRETS, BackupReport, ReportRequest


def register_handlers(requests: RequestProcessor, request_check: Callable[[float], bool] = lambda _: False) -> None:
    """``request_check`` takes ``ReportRequest.checked_since``, and returns whether that check is unfinished."""

    def get_report(request: ReportRequest) -> BackupReport:
        report = build_report(requests.state, requests.now())
        gaps = (*report.gaps, *list_file_gaps(requests.leader.build_issue_context()))
        return replace(report, gaps=gaps, is_checking=request_check(request.checked_since))

    requests.read(GET_REPORT, get_report)
    requests.read(READ_KIT_SECRETS, lambda request: read_kit_secrets(requests.state, request.names))
