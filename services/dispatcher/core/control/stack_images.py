"""Creates the service that stores the images of stacks, on behalf of users who may not create it themselves."""

from __future__ import annotations

from itertools import chain, count

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.services import create_service
from swarmbus.kit.messages.control import CreateServiceRequest
from swarmbus.kit.messages.images import StackStore, StoreTask
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.restarts import CRASH_LOOP_MIN
from swarmbus.kit.model.workloads.stack_image_store import SERVICE, build_stack_store_spec
from swarmbus.kit.model.workloads.system_tasks import StackImageStore, classify_system_task
from swarmbus.kit.state.view import StoreView


def ensure_stack_store(view: StoreView, fresh_id: ServiceId, now: float) -> RequestResult:
    """Return the writes that create the service, or no writes if it exists. The caller has no influence on its spec."""
    for service in view.services.values():
        if isinstance(classify_system_task(service.spec), StackImageStore):
            return RequestResult(obj=service)
    names = chain((SERVICE,), (f"{SERVICE}-{number}" for number in count(2)))
    name = next(each for each in names if view.find_service_by_name(each) is None)
    return create_service(view, CreateServiceRequest(spec=build_stack_store_spec(name)), fresh_id, now)


def describe_stack_store(view: StoreView, service: Service) -> StackStore:
    tasks = sorted(view.tasks_of_service(service.id).values(), key=lambda task: task.meta.created_at, reverse=True)
    wanted = [task for task in tasks if task.desired_state is TaskState.RUNNING]
    is_failing = all(task.attempt >= CRASH_LOOP_MIN for task in tasks if task.desired_state <= TaskState.RUNNING)
    return StackStore(
        tasks=tuple(
            StoreTask(id=task.id, node_id=task.node_id)
            for task in wanted
            if task.status.state is TaskState.RUNNING and task.node_id is not None
        ),
        starting=sum(task.status.state < TaskState.RUNNING for task in wanted),
        failure=next((task.status.error for task in tasks if is_failing and task.status.error), ""),
    )
