"""Builds the specs that a password rotation stores, and decides which services it waits for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.attaching import list_attached_databases
from swarmbus.features.databases.core.definitions import get_app_secret_name
from swarmbus.features.databases.core.logins import format_login_template
from swarmbus.features.databases.core.specs import build_attachment
from swarmbus.features.databases.core.variable_templates import check_templates
from swarmbus.features.databases.records import APP_ROLE, Database, Status
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Global, Replicated, ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.canary import is_update_held
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.transaction_checks import is_being_updated

_VERSIONS_MAX: Final = 64
"""A server restarts once after this many rotations."""


def get_request_id(password_hash: str) -> str:
    return password_hash[:32]


def get_version_id(password_hash: str) -> str:
    """Return the ID that the secret's version with this password gets."""
    return derive_object_id("secret/rotate", get_request_id(password_hash), "")


def get_password_id(spec: ServiceSpec, name: str) -> str:
    """Return the ID of the version of a database's password that a service has."""
    return next((x.secret_id for x in spec.task.container.secrets if x.secret_name == get_app_secret_name(name)), "")


def list_password_ids(server: ServiceSpec, database: Database, status: Status) -> tuple[str, ...]:
    """Return ``Status.password_ids`` at the start of a rotation or, without a next password, at its end."""
    current, known = get_password_id(server, database.name), status.password_ids
    versions = known[: known.index(current) + 1] if current in known else (current,)
    if database.next_password_hash:
        versions += (get_version_id(database.next_password_hash),)
    return versions[-_VERSIONS_MAX:]


def with_alternating_login(spec: ServiceSpec, database: Database) -> ServiceSpec:
    """Return a client's spec in which the login follows the password. Raises FailedPrecondition if it can't."""
    secret = get_app_secret_name(database.name)
    login, password = format_login_template(secret), f'{{{{secret "{secret}"}}}}'
    replacements, is_fixed, has_user = dict[str, str](), False, False
    for link in (each for each in list_attached_databases(spec) if each.name == database.name):
        check_templates(link.templates)
        text = "".join(link.templates.values())
        has_user |= "{user}" in text
        is_fixed |= "{password}" in text and "{user}" not in text
        for is_on_network in (False, True):
            old, new = (
                build_attachment(replace(database, alternates_logins=x), link.prefix, is_on_network, link.templates)
                for x in (False, True)
            )
            replacements |= {f"{name}={old.variables[name]}": f"{name}={x}" for name, x in new.variables.items()}
    env = tuple(
        replacements.get(each, each).replace(f"//{APP_ROLE}:{password}", f"//{login}:{password}")
        for each in spec.task.container.env
    )
    # A variable of the service's own can have the password or the path of its file, next to a fixed user name.
    own = set(env) - set(replacements.values())
    files = tuple(
        f"/{x.target.name.rpartition('/')[2]}" for x in spec.task.container.secrets if x.secret_name == secret
    )
    if not (has_user or any(login in each and password not in each for each in own)):
        is_fixed |= any(login not in each and (f'"{secret}"' in each or each.endswith(files)) for each in own)
    if is_fixed or not any(login in each for each in env):
        name = spec.annotations.name
        error = FailedPrecondition(
            f"service {name} gets the password of {database.name}, but not its changing user name"
        )
        error.add_note(
            f"run `swarmctl db attach {database.name} {name} --env 'VARIABLE={{user}}'`, and use that variable"
        )
        error.add_note(f"or run `swarmctl secret rotate {secret}`, which restarts the database")
        raise error
    return replace_container(spec, env=env)


def has_switched(service: Service, tasks: Iterable[Task], name: str, password_id: str) -> bool:
    """Return whether a client's tasks all have this password. Raises FailedPrecondition if that needs a user's action."""
    is_paused = is_update_held(service) and get_canary_status(service) is None
    if is_paused or (get_password_id(service.spec, name) != password_id and not is_being_updated(service)):
        raise FailedPrecondition(
            f"service {service.name} has an unfinished update, so it can need the old password",
            hint=f"run `swarmctl why {service.name}`",
        )
    is_job = not isinstance(service.spec.mode, Replicated | Global)
    old = (each for each in tasks if each.spec_version != service.spec_version and not each.status.state.terminal)
    return not (is_being_updated(service) or any(is_job or each.desired_state > TaskState.RUNNING for each in old))
