"""Serves the requests of ``swarmctl backup enable`` and ``swarmctl backup status`` in the dispatcher."""

from __future__ import annotations

from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.features.recovery.core.settings import read_kit_secrets
from swarmbus.features.recovery.core.status import build_report
from swarmbus.features.recovery.messages import GET_REPORT, READ_KIT_SECRETS


def register_handlers(requests: RequestProcessor) -> None:
    requests.read(GET_REPORT, lambda _: build_report(requests.state, requests.now()))
    requests.read(READ_KIT_SECRETS, lambda request: read_kit_secrets(requests.state, request.names))
