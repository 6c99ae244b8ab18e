"""``swarmctl import``: imports workloads from another orchestrator.

It shows a plan, and applies it with ``--apply``.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
from http.client import HTTPConnection, HTTPException
from urllib.parse import quote

from msgspec.structs import replace

from swarmbus.cli.formatting.output import replace_control_chars
from swarmbus.cli.formatting.waiting import WaitOptions, wait_and_report_convergence
from swarmbus.cli.framework.command_context import Context, print_error_with_hints
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, UsageError, add_boolean_flag
from swarmbus.cli.subcommands.import_plan import (
    DockerSwarmState,
    ImportStep,
    format_import_plan,
    plan_import,
    service_spec,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.specs import ConfigSpec, NetworkSpec, NodeSpec
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from swarmbus.operations.stack.apply import list_secrets_and_configs, select_current_versions

UNIX = "unix://"
DOCKER_SOCKET = "unix:///var/run/docker.sock"
RESPONSE_TIMEOUT_S = 30.0
SWARM_SCOPE_FILTER = quote(json.dumps({"scope": ["swarm"]}))


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "services",
        nargs="*",
        metavar="SERVICE",
        help="services to import, with their dependencies (default: all services)",
    )
    parser.add_argument(
        "-H",
        "--host",
        metavar="SOCKET",
        help=f"socket of a Docker Swarm manager (default $DOCKER_HOST, then {DOCKER_SOCKET})",
    )
    add_boolean_flag(parser, "--apply", help="perform the import, instead of only showing the plan")
    add_boolean_flag(parser, "-d", "--detach", help="exit immediately instead of waiting for the services to start")
    parser.declare_requirement("--detach", requires="--apply")


async def _import_docker_swarm(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    docker = read_docker_swarm_state(flags.host or os.environ.get("DOCKER_HOST") or DOCKER_SOCKET)
    unknown = set(flags.services) - {each["Spec"]["Name"] for each in docker.services}
    if unknown:
        raise NotFound(f"the Docker Swarm cluster has no service {', '.join(sorted(unknown))}")
    existing = await _fetch_existing_object_ids(context)
    steps = plan_import(docker, existing, await _fetch_volume_placement_state(context), flags.services)
    for connection in format_import_plan(steps):
        context.output.print_line(replace_control_chars(connection))
    to_do = [step for step in steps if step.verb in {"create", "label"}]
    if not to_do:
        context.output.print_line("nothing to do")
    elif not flags.apply:
        context.output.print_line("nothing was changed: use --apply to import")
    if not flags.apply:
        return CommandExitCode.OK
    outcome = CommandExitCode.OK
    networks = {each["Id"]: each["Name"] for each in docker.networks}
    created = []
    for step in to_do:
        try:
            await _apply_import_step(context, step, networks)
        except SwarmError as error:
            context.output.print_to_stderr(f"{step.noun} {step.name} was skipped:")
            print_error_with_hints(context.output, error)
            outcome = outcome or exit_code_for_error(error)
        else:
            created += [step] if step.noun == "service" else []
    if missed := [step.name for step in steps if (step.verb, step.noun) == ("miss", "service")]:
        context.output.print_error(f"not imported: {', '.join(missed)}", ["fix the problems above, and import again"])
        outcome = outcome or CommandExitCode.FAILED
    started = await _wait_for_services(context, created, detach=flags.detach)
    return outcome or started


async def _wait_for_services(context: Context, steps: list[ImportStep], *, detach: bool) -> CommandExitCode:
    """Wait for the imported services. If one is blocked, fail immediately, because the others may depend on it."""
    blocked = [step.name for step in steps if step.is_blocked]
    for name in blocked:
        context.output.print_error(
            f"service {name} was imported, but cannot start while Docker Swarm uses its volume",
            [f"run `docker service scale {name}=0`; the task then starts automatically: see `swarmctl why {name}`"],
        )
    outcome = CommandExitCode.FAILED if blocked else CommandExitCode.OK
    options = WaitOptions(argparse.Namespace(detach=False, quiet=False, json=False, timeout=None, stable="1s"))
    for step in () if blocked or detach else steps:
        result = await wait_and_report_convergence(context, await context.client.services.get(step.name), options)
        outcome = outcome or result
    return outcome


async def _fetch_volume_placement_state(context: Context) -> StoreState:
    """Return the objects that determine where a service with a local volume runs."""
    client, state = context.client, StoreState()
    volumes = (each.volume for each in await client.volumes.list_local())
    objects: tuple[Object, ...] = (await client.clusters.get(), *await client.nodes.list(), *volumes)
    for sequence, each in enumerate(objects, start=1):
        result, _ = state.apply(Transaction(client="import", sequence=sequence, at=0.0, ops=(create(each),)))
        assert result.conflict is None, "objects from one store don't conflict"
    return state


async def _apply_import_step(context: Context, step: ImportStep, networks: dict[str, str]) -> None:
    client = context.client
    match step.spec:
        case NetworkSpec() as network:
            await client.networks.create(network)
        case ConfigSpec() as config:
            await client.configs.create(config)
        case None if step.noun == "node":

            def add_labels(spec: NodeSpec) -> NodeSpec:
                labels = {**step.labels, **spec.annotations.labels}
                return replace(spec, annotations=replace(spec.annotations, labels=labels))

            await client.nodes.update(step.name, add_labels)
        case None:
            await client.services.create(
                service_spec(step.service, await _fetch_existing_object_ids(context), networks)
            )


async def _fetch_existing_object_ids(context: Context) -> dict[tuple[str, str], str]:
    """Return the IDs of this cluster's objects, by type and name."""
    client = context.client
    return {
        **{("network", each.name): each.id for each in await client.networks.list()},
        **{("service", each.name): each.id for each in await client.services.list()},
        **{key: each.id for key, each in select_current_versions(await list_secrets_and_configs(client)).items()},
    }


def read_docker_swarm_state(address: str) -> DockerSwarmState:
    """Read a Docker Swarm manager's state.

    Raises FailedPrecondition if the engine isn't a manager or doesn't respond.
    """
    if not address.startswith(UNIX):
        raise UsageError(f"{address!r} is not a Unix socket address", f"use an address such as {DOCKER_SOCKET}")
    connection = _UnixHttpConnection(address.removeprefix(UNIX))
    try:
        return DockerSwarmState(
            nodes=connection.fetch_object_list("/nodes"),
            networks=connection.fetch_object_list(f"/networks?filters={SWARM_SCOPE_FILTER}"),
            configs=connection.fetch_object_list("/configs"),
            secrets=connection.fetch_object_list("/secrets"),
            services=connection.fetch_object_list("/services"),
            tasks=connection.fetch_object_list("/tasks"),
        )
    except (OSError, HTTPException, ValueError) as error:
        raise FailedPrecondition(f"the Docker engine at {address} is not responding: {error}") from None
    finally:
        connection.close()


class _UnixHttpConnection(HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=RESPONSE_TIMEOUT_S)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(RESPONSE_TIMEOUT_S)
        self.sock.connect(self._path)

    def fetch_object_list(self, path: str) -> list[dict[str, object]]:
        """Return a list of objects. Raises FailedPrecondition with the engine's error message."""
        self.request("GET", path)
        response = self.getresponse()
        body = json.loads(response.read())
        if response.status != 200:
            raise FailedPrecondition(f"the Docker engine returned an error: {body.get('message')}")
        return body or []


COMMANDS = (
    Command(
        name="docker",
        summary="import services from a Docker Swarm cluster",
        arguments=_add_arguments,
        run=_import_docker_swarm,
    ),
)
