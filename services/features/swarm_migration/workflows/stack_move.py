"""The options, plan, and cutover that a stack's migration and its return have in common."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.steps import ImportStep
from swarmbus.features.swarm_migration.workflows.reporting import ImportObserver
from swarmbus.features.swarm_migration.workflows.source import DockerSwarm
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.releases.verify_settings import DEFAULT_PATH
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.context import Context
from swarmbus.operations.reachability import find_public_hosts


class MoveOptions(FrozenStruct):
    stack: str
    watch_s: float | None = None
    """How long tasks must keep running. None selects the default of releases."""
    check_path: str | None = None
    """The path to request from each web service, if the user has set one. Empty to open only a connection."""
    discards_anonymous_volumes: bool = False
    trusts_existing: bool = False
    sends_registry_auth: bool = False
    allows_blocked_ports: bool = False


class MovePlan(FrozenStruct):
    """The plan of a migration or a return, with the state that it is based on."""

    docker: DockerSwarmState
    cluster: Cluster
    steps: Sequence[ImportStep]
    trusted: Collection[tuple[str, str]] = ()
    """The type and lowercase name of each object that a migration makes admin-only."""
    specs: Mapping[str, ServiceSpec] = {}
    """The services to migrate, with their registry logins, but without the IDs of this cluster's objects."""


class StackMove(FrozenStruct):
    """One run of a migration or a return."""

    context: Context
    observer: ImportObserver
    source: DockerSwarm
    options: MoveOptions

    async def plan_verification(self, plan: MovePlan) -> ReleasePlan:
        """Return the stack's name and the options for verifying it, in the form that releases use."""
        options = self.options
        own = (each.spec for each in plan.cluster.services.values() if get_stack_name(each) == options.stack)
        path = "/" if options.check_path is None else options.check_path
        # The stack worked in Docker Swarm, so a server error fails the migration.
        return ReleasePlan(
            stack=options.stack,
            watch_s=options.watch_s,
            check_path="/" if path == DEFAULT_PATH else path,
            is_path_chosen=path != DEFAULT_PATH,
            public_hosts=await find_public_hosts(self.context, [*plan.specs.values(), *own]),
        )

    @contextmanager
    def explain_abort(self) -> Iterator[None]:
        """Report how to start the stack again if the enclosed block raises an exception or is interrupted."""
        try:
            yield
        except BaseException:
            output, stack = self.context.output, self.options.stack
            command = f"swarmctl import docker --stack {stack}"
            output.on_interrupt = ""
            output.print_to_stderr(
                f"stack {stack} may be stopped: run `{command} --apply` to start it here, or "
                f"`{command} --rollback --apply` to start it in Docker Swarm"
            )
            raise
