"""Serves the requests for backup policies in the dispatcher."""

from __future__ import annotations

from swarmbus.dispatcher.shell.controller_part import ControllerPart
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.features.volume_backups.core.stored_policies import list_policies, update_policy
from swarmbus.features.volume_backups.policies import LIST_POLICIES, UPDATE_POLICY, PolicyList
from swarmbus.kit.messages.control import ServiceReply


def register_handlers(requests: RequestProcessor) -> None:
    state = requests.state
    requests.list(LIST_POLICIES, lambda _: [PolicyList(policies=list_policies(state))])
    requests.create(
        UPDATE_POLICY,
        lambda request, fresh_id: update_policy(state, request, fresh_id, requests.now()),
        lambda job: ServiceReply(service=job),
    )


PART = ControllerPart(start=lambda dependencies: register_handlers(dependencies.requests))
