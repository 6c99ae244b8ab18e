"""The leader rejects a node whose version is too old to run next to it."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages import routes, session
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeCertificate, NodeDescription
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.state.transaction import create
from tests.support.components.dispatching import Agent, house, wait_for_leader
from tests.support.running import run_async


def test_unsupported_node_is_rejected_without_looking_removed_until_it_is_upgraded(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            swarm.write(create(Node(id=NodeId("n1"), certificate=NodeCertificate(public_key=bytes(32), not_after=4e9))))
            agent, description = Agent(swarm, "n1"), NodeDescription(hostname="n1")
            old = session.SessionRequest(description=description, answers_about_images=True, uses_stored_logins=True)
            watch = routes.WatchRoutes(has_policies=True)
            async with swarm.connection.open(routes.WATCH, watch, meta=agent.meta) as tables:
                await anext(tables)
                # An agent takes NotFound, Unauthenticated, and PermissionDenied for its removal.
                with pytest.raises(FailedPrecondition, match=r"node n1, .* older than 0\.5\.0: upgrade swarmbus"):
                    async with swarm.connection.open(session.SESSION, old, meta=agent.meta) as messages:
                        await anext(messages)
                assert (await anext(tables)).full, "the gateway's routes must be replaced"
            assert swarm.store.state.nodes[NodeId("n1")].status.state is not NodeState.READY
            upgraded = session.SessionRequest(description=description, measures_storage=True)
            async with swarm.connection.open(session.SESSION, upgraded, meta=agent.meta) as messages:
                assert (await anext(messages)).session_id

    run_async(scenario())
