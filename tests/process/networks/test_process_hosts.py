"""Tests that a process can resolve a service by name through its own hosts file, on nodes without overlay networks."""

from __future__ import annotations

import pytest

from swarmbus.agent.drivers.api import Rejected, SupportsExec
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.shell.health import run_command
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION
from tests.support.components.process_tasks import ProcessDriverHarness, bundle_of, logged, run, text_of
from tests.support.running import run_async

LOOKUP_COMMAND = "getent ahostsv4 redis | head -n1"


@pytest.mark.skipif(bool(run_async(sandbox.unavailable_reason())), reason="this host doesn't support sandboxes")
@pytest.mark.parametrize("isolation", [PROCESS_ISOLATION, "sandbox"])
def test_task_and_exec_commands_resolve_configured_hosts(isolation: str) -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        command = ("/bin/sh", "-c", f"{LOOKUP_COMMAND}; echo found; exec sleep 1000")
        container = ContainerSpec(command=command, isolation=isolation, hosts=("redis:127.0.0.1",))
        task = await shop.running(bundle_of("t1", container))
        assert isinstance(task, SupportsExec)
        inside = await run_command(task, ("/bin/sh", "-c", LOOKUP_COMMAND), 10.0)
        assert inside.output.decode().split()[0] == "127.0.0.1"
        await logged(task, "found")
        await task.terminate()
        assert (await text_of(task))[0].split()[0] == "127.0.0.1"
        await task.remove()

    run(work)


def test_hosts_field_is_rejected_by_name_without_sandbox() -> None:
    async def work(shop: ProcessDriverHarness) -> None:
        container = ContainerSpec(command=("true",), isolation="none", hosts=("redis:127.0.0.1",))
        task = await shop.controller(bundle_of("t1", container))
        with pytest.raises(Rejected, match=r"container\.hosts"):
            await task.prepare()
        await task.remove()

    run(work)
