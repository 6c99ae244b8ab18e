"""Runs a volume driver once per step, with JSON input and output. See docs/reference/driver-protocols.md.

The dispatcher runs the cluster steps (create, delete, attach, detach), and the agent runs the node steps (info, stage,
publish, unpublish, unstage). Any step can be repeated. A driver that runs longer than ``STEP_S`` is killed, along with
every process that it started.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.storage.volumes import AccessMode, CapacityRange, Topology, TopologyRequirement
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.drivers import driver_executable

PROTOCOL = 1
RETRY_FIRST_S = 0.1
RETRY_MAX_S = 600.0


class DriverInfo(Value):
    """A driver's description of itself, from the ``info`` step."""

    protocol: int = PROTOCOL
    controller: bool = True
    """Whether the driver creates and deletes volumes. If not, a volume's driver ID is its name."""
    attaches: bool = False
    """Whether the driver attaches a volume to each node, and detaches it."""
    stages: bool = False
    """Whether a node must stage a volume before it's published, and unstage it afterward."""
    node_id: str = ""
    volumes_max: int = 0
    topology: Topology = Topology()


class VolumeDriverRequest(Value):
    """A request to a driver. Each step sets the fields that it needs, and omits the others."""

    protocol: int = PROTOCOL
    name: str = ""
    volume_id: str = ""
    options: dict[str, str] = {}
    access_mode: AccessMode = AccessMode()
    capacity: CapacityRange = CapacityRange()
    accessibility: TopologyRequirement = TopologyRequirement()
    secrets: dict[str, str] = {}
    """Data of the volume's secrets by key, in base64."""
    node_id: str = ""
    volume_context: dict[str, str] = {}
    publish_context: dict[str, str] = {}
    staging_path: str = ""
    target_path: str = ""
    read_only: bool = False


class VolumeDriverResponse(Value):
    """A driver's response. Empty output is a response with all defaults."""

    volume_id: str = ""
    capacity_bytes: int = 0
    context: dict[str, str] = {}
    accessible_topology: tuple[Topology, ...] = ()
    path: str = ""
    """For ``publish``, the volume's path if it isn't ``target_path``."""


class VolumeDriver:
    def __init__(self, program: Path, step_s: float = driver_executable.STEP_S) -> None:
        self._program = program
        self._step_s = step_s

    async def info(self) -> DriverInfo:
        """Query the driver's capabilities. Raises the same errors as ``step``."""
        return await self._run_step("info", b"{}", DriverInfo)

    async def run_operation(self, name: str, request: VolumeDriverRequest) -> VolumeDriverResponse:
        """Run one step. Raises FailedPrecondition with the driver's last error line, DeadlineExceeded, or NotFound."""
        always = {
            "protocol": request.protocol,
            "options": request.options,
            "access_mode": msgspec.structs.asdict(request.access_mode),
        }
        payload = msgspec.json.encode(msgspec.to_builtins(request) | always)
        return await self._run_step(name, payload, VolumeDriverResponse)

    async def _run_step[ResponseT: (DriverInfo, VolumeDriverResponse)](
        self, step: str, payload: bytes, kind: type[ResponseT]
    ) -> ResponseT:
        output = await driver_executable.run_driver_step(self._program, step, payload, self._step_s)
        return decode_json(
            output.strip() or b"{}", kind, FailedPrecondition, f"{self._program.name} returned an invalid response"
        )


class VolumeDriverRegistry:
    """The volume drivers on this host, which are the executables in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def find(self, name: str) -> VolumeDriver:
        """Return a driver by name. Raises the same errors as ``find_driver_executable``."""
        return VolumeDriver(driver_executable.find_driver_executable(self._directory, name, "volume"))

    def names(self) -> tuple[str, ...]:
        return driver_executable.list_driver_names(self._directory)
