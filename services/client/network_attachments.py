"""Lists a network's attachments: services with their virtual IPs, tasks, and the tasks' nodes."""

from __future__ import annotations

from swarmbus.client.client import Client
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.networking.network_members import Attached
from swarmbus.kit.model.objects import Network
from swarmbus.kit.state.transaction_checks import get_service_network_ids


async def attached(client: Client, network: Network) -> Attached:
    services = tuple(each for each in await client.services.list() if network.id in get_service_network_ids(each))
    if not services:  # Return early, because an empty service filter would match every task.
        return Attached(network_id=network.id, nodes={})
    tasks = tuple(
        task
        for task in await client.tasks.list(Filters(service_ids=tuple(each.id for each in services)))
        if task.node_id is not None
        and not task.status.state.terminal
        and any(each.network_id == network.id for each in task.networks)
    )
    node_ids = {task.node_id for task in tasks}
    nodes = {node.id: node for node in await client.nodes.list() if node.id in node_ids}
    return Attached(network_id=network.id, services=services, tasks=tasks, nodes=nodes)
