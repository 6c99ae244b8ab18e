"""A simulated cluster with one service that has a lease, and a leader that serves its requests immediately."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.leases.keeper import TICK_S, LeaseCall, LeaseDecision, LeaseKeeper
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.workloads.leases import LeaseAction, LeaseReply, LeaseRequest
from swarmbus.kit.state.state import ObjectChangeEvent
from tests.support.inputs.stored_leases import with_lease
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

DURATION_S = 10.0


class LeasedSwarm(MemorySwarm):
    def __init__(self, history: int = 5) -> None:
        self.keeper: LeaseKeeper | None = None
        self.keeper_now = 0.0
        super().__init__(0, history=history)
        for name in ("n1", "n2", "n3"):
            self.add_node(name)
        self.create_service(with_lease(a_service_spec(mode=Replicated(replicas=3)), f"{DURATION_S}s", "one"))
        self.advance_time(1)
        self.first, self.second, self.third = sorted(self.running(), key=lambda task: task.slot)
        self.change_keeper()

    def on_store_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        super().on_store_events(events)
        if self.keeper is not None:
            for event in events:
                self.keeper.on_store_event(self.state, event, self.keeper_now)

    def change_keeper(self, forced_count: int = 0) -> None:
        self.keeper = LeaseKeeper(self.ids.new("keeper"), self.state, self.keeper_now, forced_count)

    def wait(self, seconds: float) -> None:
        """Let time pass for the keeper, but not for the control loops."""
        assert self.keeper is not None
        for step_s in (0.0, *[TICK_S] * round(seconds / TICK_S)):
            self.keeper_now += step_s
            for ops in self.keeper.tick(self.state, self.keeper_now).values():
                self.write(*ops)

    def decide(self, task: Task, action: LeaseAction, ticket: str = "", **fields: object) -> LeaseDecision:
        assert self.keeper is not None
        assert task.node_id is not None
        request = replace(LeaseRequest(action=action), **fields)
        call = LeaseCall(node_id=task.node_id, task_id=task.id, request=request, release_ticket=ticket)
        return self.keeper.decide(self.state, call, self.keeper_now)

    def send(self, task: Task, action: LeaseAction = LeaseAction.READ, **fields: object) -> LeaseReply:
        ticket = ""
        while True:
            decision = self.decide(task, action, ticket, **fields)
            if decision.ops:
                assert self.write(*decision.ops).conflict is None
            if decision.reply is not None and not (ticket := decision.reply.release_ticket):
                return decision.reply.reply
