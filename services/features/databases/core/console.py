"""Builds the one-off task in which an operator runs the client of a database whose server is admin-only.

Invariant: the task is confined, and has only the password and the network that one of the operator's services has.
"""

from __future__ import annotations

from typing import Final

from swarmbus.features.databases.core.attaching import list_attached_databases
from swarmbus.features.databases.core.definitions import get_app_secret_name
from swarmbus.features.databases.core.logins import PASSWORD_LENGTHS, SECOND_LOGIN
from swarmbus.features.databases.core.specs import ENGINE_PORTS
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, Engine
from swarmbus.kit.model import specs
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import RestartCondition
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.one_off_tasks import IDLE_COMMAND, ONE_OFF_LABEL
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL

_SCRIPTS: Final = {
    Engine.POSTGRES: f"""
        export PGHOST="$0" PGPORT={ENGINE_PORTS[Engine.POSTGRES]} PGDATABASE={APP_DATABASE} PGUSER={APP_ROLE}
        export PGPASSWORD="$PASSWORD" PSQL_HISTORY=/dev/null
        [ ${{#PASSWORD}} != {PASSWORD_LENGTHS[SECOND_LOGIN]} ] || PGUSER={SECOND_LOGIN}
        [ -t 0 ] || set -- --set=ON_ERROR_STOP=1 "$@"
        exec "$SWARMBUS_RUNTIME_DATABASE/bin/psql" --no-psqlrc "$@"
    """,
    Engine.VALKEY: f"""
        export REDISCLI_AUTH="$PASSWORD" REDISCLI_HISTFILE=/dev/null
        exec "$SWARMBUS_RUNTIME_DATABASE/bin/valkey-cli" -e -h "$0" -p {ENGINE_PORTS[Engine.VALKEY]} "$@"
    """,
}


def build_console_command(engine: Engine, database: str) -> tuple[str, ...]:
    return "sh", "-c", _SCRIPTS[engine], database


def find_attached_engine(client: specs.ServiceSpec, database: str) -> Engine:
    """Return a database's engine from its URL in an attached service, for a user who can't see the server."""
    starts = tuple(f"{each.prefix}_URL=redis" for each in list_attached_databases(client) if each.name == database)
    return Engine.VALKEY if any(each.startswith(starts) for each in client.task.container.env) else Engine.POSTGRES


def build_console_spec(client: specs.ServiceSpec, database: str, name: str, image: str) -> specs.ServiceSpec:
    """Return the spec of the one-off service. ``client`` is a service that the database is attached to."""
    secret = next(each for each in client.task.container.secrets if each.secret_name == get_app_secret_name(database))
    container = specs.ContainerSpec(
        image=image,
        command=IDLE_COMMAND,
        env=(f'PASSWORD={{{{secret "{secret.target.name}"}}}}', "LC_ALL=C.UTF-8"),
        secrets=(secret,),
        isolation=CONFINED,
        stop_signal="SIGKILL",
    )
    own = {each.network for each in list_attached_databases(client) if each.name == database} - {""}
    targets = (each.target for each in client.task.networks if not own or each.target in own)
    task = specs.TaskSpec(
        driver="process",
        container=container,
        restart=specs.RestartPolicy(condition=RestartCondition.NONE),
        networks=tuple(specs.NetworkAttachmentConfig(target=each) for each in targets),
    )
    labels = {key: value for key, value in client.annotations.labels.items() if key in {STACK_LABEL, EXPIRY_LABEL}}
    annotations = specs.Annotations(name=name, labels={**labels, ONE_OFF_LABEL: client.annotations.name})
    return specs.ServiceSpec(annotations=annotations, task=task, mode=specs.ReplicatedJob())
