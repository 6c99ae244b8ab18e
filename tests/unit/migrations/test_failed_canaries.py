"""A canary that version 0.2.0 continued after its failure gets no more traffic, and isn't promoted."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.states import FailureAction
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.migrations.steps import upgrade_object
from tests.support.simulated.canary_releases import CanarySwarm
from tests.unit.dispatcher.test_canary import STABLE, STEPS, request

FAILURE = "the canary failed at 5%: 9 of 10 requests failed"


def test_failed_canary_is_paused_until_resumed_and_restarts_no_task() -> None:
    swarm = CanarySwarm()
    swarm.release(steps=STEPS, failure_action=FailureAction.CONTINUE)
    service, tasks = swarm.service(), swarm.running("web")
    assert upgrade_object(service) is service
    status = replace(swarm.status, canary=replace(swarm.canary, failure=FAILURE))
    converted = upgrade_object(replace(service, update_status=status))
    assert upgrade_object(converted) is converted
    swarm.write(build_update_op(converted))
    swarm.become_leader()
    swarm.run_traffic(60)
    assert (swarm.status.message, swarm.canary.percent) == (f"update paused after {FAILURE}", 0)
    assert (swarm.running("web"), swarm.list_running_images()) == (tasks, [*STABLE, "v2"])
    request(swarm, resume=True)
    swarm.run_traffic(60)
    swarm.advance_time(30)
    assert swarm.list_running_images() == ["v2"] * 4
