"""Checks the names of stacks, lists their services, secrets, and configs, and reads and writes their expiries."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Config, Secret, Service, get_stack_name
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.stack_expiry import (
    EXPIRY_LABEL,
    StackEnd,
    expiry_record_name,
    find_stack_expiry,
)
from swarmbus.operations.context import Context

_EXPIRY_CONFIG_DATA = b"The stack goes by itself at the time that the label swarmbus.ends names.\n"
_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]*[A-Za-z0-9])?")
_NAMED: Final = re.compile(r"""(?m)^name:\s*["']?([\w.-]+)["']?\s*(?:#.*)?$""")


async def list_stack_services(
    context: Context, stack: str, *, with_one_off: bool = False, with_retained: bool = False
) -> tuple[Service, ...]:
    """Return a stack's services, by default without the retained ones and the temporary ones of ``swarmctl run``."""
    services = await context.client.services.list(Filters(labels={STACK_LABEL: stack}))
    return tuple(
        each
        for each in services
        if with_one_off or not is_one_off(each.spec)
        # A partly removed database has lost its label, but only its own removal knows its volumes.
        if with_retained or not (is_retained(each.spec.annotations) or get_owner_id(each.spec))
    )


async def list_secrets_and_configs(client: Client, compared: Iterable[str] = ()) -> tuple[Secret | Config, ...]:
    """Return all versions of all secrets and configs. Only the configs named in ``compared`` include their data."""
    configs = await client.configs.list(bare=True)
    if names := tuple(compared):
        configs += await client.configs.list(Filters(names=names))
    return (*await client.secrets.list(), *configs)


def select_current_versions(payloads: Iterable[Secret | Config]) -> dict[tuple[str, str], Secret | Config]:
    """Return the current version of each secret and config, keyed by object type and name."""
    found = (each for each in payloads if not each.superseded_by)
    return {("secret" if isinstance(each, Secret) else "config", each.name): each for each in found}


async def list_stack_expiries(context: Context) -> dict[str, StackEnd]:
    """Return the expiry of each stack that has one, by stack name."""
    records = await context.client.configs.list(Filters(labels={EXPIRY_LABEL: ""}), bare=True)
    stacks = {get_stack_name(each) for each in records}
    return {stack: expiry for stack in stacks if (expiry := find_stack_expiry(stack, records)) is not None}


def guess_stack_name(texts: Iterable[str]) -> str:
    """Return the last name in stack files that may be invalid, or an empty string."""
    return ["", *(found[1] for found in map(_NAMED.search, texts) if found)][-1]


def check_stack_name(name: str, option: str) -> None:
    """Raise InvalidArgument if a name is not valid for a stack or an application."""
    if not _NAME.fullmatch(name):
        hint = "use letters, digits, - and _, and start and end with a letter or digit"
        raise InvalidArgument.at(option, "is not a valid name", name or "nothing", hint)


async def list_app_processes(context: Context, app: str) -> list[Service]:
    """Return the services that run an application's code. The result is empty before the first deployment."""
    return [each for each in await list_stack_services(context, app) if is_app_process(each.spec)]


async def record_expiry(context: Context, stack: str, expiry: StackEnd | None) -> bool:
    """Record a stack's expiry in the cluster, or remove the record if ``expiry`` is None. Return whether it changed."""
    known = (await list_stack_expiries(context)).get(stack)
    if known == expiry:
        return False
    if expiry is None:
        await context.client.configs.remove(expiry_record_name(stack))
        return True
    annotations = Annotations(name=expiry_record_name(stack), labels=expiry.labels)
    try:
        await context.client.configs.update(
            expiry_record_name(stack),
            lambda old: replace(old, annotations=replace(annotations, name=old.annotations.name)),
        )
    except NotFound:
        await context.client.configs.create(ConfigSpec(annotations=annotations, data=_EXPIRY_CONFIG_DATA))
    return True
