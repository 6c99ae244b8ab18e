"""The Docker Swarm manager that ``swarmctl import docker`` reads from, and whose services a migration stops."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from typing import Any
from urllib.parse import quote

from swarmbus.features.swarm_migration.core.docker_objects import (
    DockerConfig,
    DockerContainer,
    DockerNetwork,
    DockerNode,
    DockerSecret,
    DockerService,
    DockerSwarmState,
    DockerTask,
    ManagerHost,
    parse_image_volumes,
)
from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.spec.json import Json

UNIX = "unix://"
DOCKER_SOCKET = "unix:///var/run/docker.sock"
RESPONSE_TIMEOUT_S = 30.0
LOOKUP_TIMEOUT_S = 8.0
SWARM_SCOPE_FILTER = quote(json.dumps({"scope": ["swarm"]}))
LOCAL_DRIVER_FILTER = quote(json.dumps({"driver": ["local"]}))
_FRAME_HEADER_BYTES = 8
_LOGIN_REQUIRED = re.compile(r"(?i)unauthorized|denied|forbidden|no basic auth credentials|authentication required")


class EngineRejection(FailedPrecondition):
    """The engine has responded with an error."""


class DockerSwarm:
    """A manager's API. Each method raises FailedPrecondition if the engine rejects a request or doesn't respond."""

    def __init__(self, address: str) -> None:
        """``address`` is the path of a Unix socket, after ``unix://``."""
        self.address = address

    def read_state(self) -> DockerSwarmState:
        services = [DockerService.parse(each) for each in self._get("/services")]
        networks = [DockerNetwork.parse(each) for each in self._get(f"/networks?filters={SWARM_SCOPE_FILTER}")]
        nodes = [DockerNode.parse(each) for each in self._get("/nodes")]
        # The list omits the built-in networks, such as host.
        unlisted = {*service.spec.network_ids for service in services} - {each.id for each in networks}
        networks += (DockerNetwork.parse({**self._get(f"/networks/{each}"), "Id": each}) for each in sorted(unlisted))
        return DockerSwarmState(
            nodes=nodes,
            networks=networks,
            configs=[DockerConfig.parse(each) for each in self._get("/configs")],
            secrets=[DockerSecret.parse(each) for each in self._get("/secrets")],
            services=services,
            tasks=[DockerTask.parse(each) for each in self._get("/tasks")],
        )

    def read_service(self, service_id: str) -> DockerService:
        return DockerService.parse(self._get(f"/services/{service_id}"))

    def read_containers(self) -> list[DockerContainer]:
        """Return the containers on the manager's own host, including those that don't run."""
        return [DockerContainer.parse(each) for each in self._get("/containers/json?all=1")]

    def read_volume_options(self) -> dict[str, dict[str, str]]:
        """Return the driver options of the local volumes on the manager's own host, by name."""
        found = dict(self._get(f"/volumes?filters={LOCAL_DRIVER_FILTER}")).get("Volumes") or ()
        return {each["Name"]: each.get("Options") or {} for each in found}

    def read_host(self) -> ManagerHost:
        """Return the manager's own node, and the addresses of its containers that have a published port."""
        containers: Json = {}
        with suppress(EngineRejection):
            containers = dict(self._get("/networks/docker_gwbridge")).get("Containers") or {}
        addresses = {name: each.get("IPv4Address", "").partition("/")[0] for name, each in containers.items()}
        return ManagerHost(self.read_node_id(), addresses)

    def read_node_id(self) -> str:
        return str((dict(self._get("/info")).get("Swarm") or {}).get("NodeID", ""))

    def read_hostname(self) -> str:
        return str(dict(self._get("/info")).get("Name", ""))

    def has_image(self, image: str) -> bool:
        """Return whether the engine confirms that the manager's own host has an image."""
        try:
            self._get(f"/images/{image}/json")
        except FailedPrecondition:
            return False
        return True

    def read_image_volumes(self, images: Iterable[str]) -> dict[str, frozenset[str]]:
        """Return the paths of the volumes that each image declares, for the images on the manager's own host."""
        found = {}
        for image in images:
            with suppress(EngineRejection):
                found[image] = parse_image_volumes(dict(self._get(f"/images/{image}/json")))
        return found

    def requires_login(self, image: str) -> bool:
        """Return whether an image's registry rejects a lookup without a login. The engine itself stores no logins."""
        try:
            self._send(f"/distribution/{quote(image, safe='/:@')}/json", timeout_s=LOOKUP_TIMEOUT_S)
        except FailedPrecondition as error:
            return _LOGIN_REQUIRED.search(str(error)) is not None
        return False

    def read_secret(self, secret: DockerSecret, tasks: Iterable[DockerTask]) -> bytes | None:
        """Return a secret's value from a container on the manager's own host, or None if there is no such container.

        The archive endpoint is no alternative to ``cat``, because it can return the empty file under the mount.
        """
        for task, path in secret.iter_files(tasks):
            with suppress(FailedPrecondition):
                if data := self._read_file(task.container_id, path):
                    return data
        return None

    def _read_file(self, container: str, path: str) -> bytes:
        """Return a file in a container, or nothing if ``cat`` fails."""
        command = {"Cmd": ["cat", path], "User": "0", "AttachStdout": True}
        exec_id = json.loads(self._send(f"/containers/{container}/exec", command))["Id"]
        stream, data = self._send(f"/exec/{exec_id}/start", {}), b""
        while stream:
            end = _FRAME_HEADER_BYTES + int.from_bytes(stream[4:_FRAME_HEADER_BYTES])
            data, stream = data + stream[_FRAME_HEADER_BYTES:end], stream[end:]
        return data if self._get(f"/exec/{exec_id}/json")["ExitCode"] == 0 else b""

    def update_service(self, service: DockerService, spec: DockerSpec) -> None:
        """Replace the spec of a service, unless the service has changed since it was read."""
        self._send(f"/services/{service.id}/update?version={service.version}", spec.body)

    def _get(self, path: str) -> Any:
        try:
            return json.loads(self._send(path)) or []
        except ValueError:
            raise FailedPrecondition(f"{self.address} is not the socket of a Docker engine") from None

    def _send(self, path: str, body: Json | None = None, timeout_s: float = RESPONSE_TIMEOUT_S) -> bytes:
        data, connection = None if body is None else json.dumps(body).encode(), HTTPConnection("localhost")
        try:
            with socket.socket(socket.AF_UNIX) as connection.sock:
                connection.sock.settimeout(timeout_s)
                connection.sock.connect(self.address.removeprefix(UNIX))
                with open_response(connection, path, data, {"Content-Type": "application/json"}) as response:
                    if response.status >= 300:
                        message = json.loads(response.read()).get("message")
                        raise EngineRejection(f"the Docker engine returned an error: {message}")
                    return response.read()
        except (OSError, HTTPException, ValueError) as error:
            raise FailedPrecondition(f"the Docker engine at {self.address} is not responding: {error}") from None
