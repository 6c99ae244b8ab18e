"""The Docker Swarm manager that ``swarmctl import docker`` reads from, and whose services a migration stops."""

from __future__ import annotations

import json
import posixpath
import socket
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any
from urllib.parse import quote

from swarmbus.cli.framework.parser import UsageError
from swarmbus.cli.subcommands.import_plan import DockerSwarmState, get_network_attachments
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.spec.json import Json

UNIX = "unix://"
DOCKER_SOCKET = "unix:///var/run/docker.sock"
RESPONSE_TIMEOUT_S = 30.0
SWARM_SCOPE_FILTER = quote(json.dumps({"scope": ["swarm"]}))
LOCAL_DRIVER_FILTER = quote(json.dumps({"driver": ["local"]}))
_FRAME_HEADER_BYTES = 8


class DockerSwarm:
    """A manager's API. Each method raises FailedPrecondition if the engine rejects a request or doesn't respond."""

    def __init__(self, address: str) -> None:
        if not address.startswith(UNIX):
            raise UsageError(f"{address!r} is not a Unix socket address", f"use an address such as {DOCKER_SOCKET}")
        self.address = address

    def read_state(self) -> DockerSwarmState:
        services, networks = self.get("/services"), self.get(f"/networks?filters={SWARM_SCOPE_FILTER}")
        used = {each["Target"] for service in services for each in get_network_attachments(service["Spec"])}
        # The list omits the built-in networks, such as host.
        unlisted = used - {each["Id"] for each in networks}
        return DockerSwarmState(
            nodes=self.get("/nodes"),
            networks=[*networks, *({**self.get(f"/networks/{each}"), "Id": each} for each in sorted(unlisted))],
            configs=self.get("/configs"),
            secrets=self.get("/secrets"),
            services=services,
            tasks=self.get("/tasks"),
        )

    def read_volume_options(self) -> dict[str, dict[str, str]]:
        """Return the driver options of the local volumes on the manager's own host, by name."""
        found = dict(self.get(f"/volumes?filters={LOCAL_DRIVER_FILTER}")).get("Volumes") or ()
        return {each["Name"]: each.get("Options") or {} for each in found}

    def read_secret(self, secret: Json, tasks: list[Json]) -> bytes | None:
        """Return a secret's value from a container on the manager's own host, or None if there is no such container.

        The archive endpoint is no alternative to ``cat``, because it can return the empty file under the mount.
        """
        if secret["Spec"].get("Templating") or secret["Spec"].get("Driver"):
            return None  # The value can be different in each task.
        for task in (each for each in tasks if each["Status"]["State"] == "running"):
            for used in task.get("Spec", {}).get("ContainerSpec", {}).get("Secrets") or ():
                if used["SecretID"] == secret["ID"]:
                    path = posixpath.join("/run/secrets", used["File"]["Name"])
                    with suppress(FailedPrecondition):
                        if data := self._read_file(task["Status"]["ContainerStatus"]["ContainerID"], path):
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
        return data if self.get(f"/exec/{exec_id}/json")["ExitCode"] == 0 else b""

    def update_service(self, service: Json, spec: Json) -> None:
        """Replace the spec of a service, unless the service has changed since it was read."""
        self._send(f"/services/{service['ID']}/update?version={service['Version']['Index']}", spec)

    def get(self, path: str) -> Any:
        try:
            return json.loads(self._send(path)) or []
        except ValueError:
            raise FailedPrecondition(f"{self.address} is not the socket of a Docker engine") from None

    def _send(self, path: str, body: Json | None = None) -> bytes:
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        try:
            with closing(HTTPConnection("localhost")) as connection:
                connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
                connection.sock.settimeout(RESPONSE_TIMEOUT_S)
                connection.sock.connect(self.address.removeprefix(UNIX))
                connection.request(method, path, data, {"Content-Type": "application/json"})
                with connection.getresponse() as response:
                    if response.status >= 300:
                        message = json.loads(response.read()).get("message")
                        raise FailedPrecondition(f"the Docker engine returned an error: {message}")
                    return response.read()
        except (OSError, HTTPException, ValueError) as error:
            raise FailedPrecondition(f"the Docker engine at {self.address} is not responding: {error}") from None
