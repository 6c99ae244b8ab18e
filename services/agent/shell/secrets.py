"""Fetches externally stored secrets by running the node's secret drivers.

See docs/reference/driver-protocols.md. Invariant: a driver's response goes only to the task's memory-backed files,
never to a disk or a log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from swarmbus.agent.core.task_bundle import NodeFacts, format_task_name
from swarmbus.agent.drivers.api import Temporary
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition
from swarmbus.kit.model.objects import Secret, SpecVersion, Task
from swarmbus.kit.model.validation.validate import SECRET_BYTES_MAX
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.drivers.driver_executable import find_driver_executable, run_driver_step

RETRY_S = 5.0


class SecretRequest(Value, omit_defaults=False):
    """The JSON request that the agent passes to a secret driver's executable."""

    protocol: int = 1
    secret: str
    secret_labels: dict[str, str] = {}
    options: dict[str, str] = {}
    service: str
    service_id: str
    service_labels: dict[str, str] = {}
    task: str
    task_id: str
    slot: int = 0
    node: str
    node_id: str


class SecretDriverClient:
    """This node's secret drivers, which are the executables in a directory."""

    def __init__(self, directory: Path, node: NodeFacts) -> None:
        self._directory = directory
        self._node = node

    async def values(self, task: Task, spec: SpecVersion, secrets: Iterable[Secret]) -> Mapping[str, bytes]:
        """Return the values of a task's driver secrets, by secret ID.

        Raises NotFound if a driver doesn't exist, and Temporary if one fails.
        """
        return {secret.id: await self._fetch_secret_value(task, spec, secret) for secret in secrets}

    async def _fetch_secret_value(self, task: Task, spec: SpecVersion, secret: Secret) -> bytes:
        name, driver = secret.name, secret.spec.driver
        request = SecretRequest(
            secret=name,
            secret_labels=secret.spec.annotations.labels,
            options=driver.options,
            service=spec.annotations.name,
            service_id=task.service_id,
            service_labels=spec.annotations.labels,
            task=format_task_name(task, spec),
            task_id=task.id,
            slot=task.slot,
            node=self._node.hostname,
            node_id=self._node.id,
        )
        program = find_driver_executable(self._directory, driver.name, "secret")
        try:
            value = await run_driver_step(program, "get", msgspec.json.encode(request))
        except (FailedPrecondition, DeadlineExceeded) as error:
            raise Temporary(f"secret {name}: {error}", retry_after_s=RETRY_S) from None
        if not 1 <= len(value) <= SECRET_BYTES_MAX:
            raise Temporary(
                f"secret {name}: driver {driver.name} returned {len(value)} bytes, "
                f"but a secret must have 1 to {SECRET_BYTES_MAX} bytes",
                retry_after_s=RETRY_S,
            )
        return value
