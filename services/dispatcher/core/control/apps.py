"""Reads the records of applications, and validates and authorizes their changes."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.quotas import check_objects_within_quota
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.apps import AppList, UpdateAppRequest
from swarmbus.kit.model.apps.app import App, AppChange, AppEntry, Trust
from swarmbus.kit.model.apps.stored import APPS_EXTENSION, decode_app, encode_app, get_app_name
from swarmbus.kit.model.apps.validation import check_count, check_entries
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Config, Object, Resource, get_stack_name
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.syntax.image_names import is_stack_name
from swarmbus.kit.model.validation.validate import CONFIG_BYTES_MAX
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, build_remove_op, build_update_op, create
from swarmbus.migrations import app_records


def _find_record(state: StoreState, name: str) -> Resource | None:
    return next((record for record in state.resources.values() if get_app_name(record) == name), None)


def read_app(state: StoreState, name: str) -> App:
    """A term opens even if its migration has failed, and an application must not seem to have no variables then."""
    return decode_app(app_records.import_app(name, state.configs.values(), _find_record(state, name)))


def list_apps(state: StoreState, name: str, user: User | None) -> AppList:
    if name:
        apps = {name: read_app(state, name)}
    else:
        records = filter(get_app_name, state.resources.values())
        apps = {get_app_name(record): replace(decode_app(record), variables=()) for record in records}
    stacks = () if user is None else user.stacks
    return AppList(apps={name: app for name, app in apps.items() if may_access_stack(name, stacks)})


def update_app(state: StoreState, request: UpdateAppRequest, operator: User | None, fresh_id: str) -> RequestResult:
    """Return the writes that store a change. ``operator`` is None for an admin."""
    name, change = request.stack, request.change
    if not is_stack_name(name):
        raise InvalidArgument.at("stack", "is not a valid application name", repr(name))
    PermissionCheck(operator, state).check_app_change(name)
    old = read_app(state, name)
    if request.revision not in {None, old.revision}:
        raise Conflict(f"the variables of {name} were modified concurrently: try again")
    check_entries(change)
    new = old.apply(change.made_by(is_admin=operator is None))
    check_count(old, new)
    stored = old.entries
    limited = (_limit_trust(entry, stored.get(key), operator) for key, entry in new.entries.items())
    is_changed = new != old
    new = replace(new.apply(AppChange(put=tuple(limited))), revision=old.revision + 1)
    existing = _find_record(state, name)
    record = replace(
        existing or Resource(id=ResourceId(fresh_id), spec=encode_app(name, old)), spec=encode_app(name, new)
    )
    if len(record.spec.payload) > CONFIG_BYTES_MAX:
        raise InvalidArgument.at("variables", f"must have at most {CONFIG_BYTES_MAX} bytes in total")
    if not is_changed:
        return RequestResult(obj=record)
    ops = [build_remove_op(config) for config in app_records.list_configs(state.configs.values(), name)]
    if new.entries:
        if not old.entries:
            check_objects_within_quota(state, [(None, record)])
        ops += (*_declare_kind(state), _write_record(state, record))
    elif existing is not None:
        ops.append(build_remove_op(existing))
    return RequestResult(ops=tuple(ops), obj=record)


def _limit_trust(entry: AppEntry, old: AppEntry | None, operator: User | None) -> AppEntry:
    if operator is None and entry.trust is not Trust.OPERATOR:
        return entry
    is_unchanged = old is not None and old.trust is not Trust.OPERATOR and entry.is_same(old)
    return entry.with_trust(Trust.UNCHANGED if is_unchanged else Trust.OPERATOR)


def _declare_kind(state: StoreState) -> list[Op]:
    return [] if APPS_EXTENSION.id in state.extensions else [create(APPS_EXTENSION)]


def _write_record(state: StoreState, record: Resource) -> Op:
    return build_update_op(record) if record.id in state.resources else create(record)


def plan_imports(state: StoreState, *, is_final: bool) -> list[list[Op]]:
    """Return the transactions that make the records follow the configs of 0.5.0. ``is_final`` removes the configs."""
    names = {get_stack_name(config) for config in state.configs.values() if app_records.get_config_revision(config)}
    transactions = [
        [build_remove_op(record)]  # A leader of 0.5.0 has removed the application.
        for record in filter(get_app_name, state.resources.values())
        if get_app_name(record) not in names and not decode_app(record).revision
    ]
    for name in sorted(names):
        existing = _find_record(state, name)
        record = app_records.import_app(name, state.configs.values(), existing)
        if record is not None and is_final:
            configs = app_records.list_configs(state.configs.values(), name)
            transactions.append([_write_record(state, app_records.detach(record)), *map(build_remove_op, configs)])
        elif record is not None and record is not existing:
            transactions.append([_write_record(state, record)])
    return list(filter(None, (_declare_kind(state), *transactions))) if transactions else []


def check_not_app_config(written: Object) -> None:
    """Reject the writes with which ``swarmctl`` 0.5.0 changes an application, because they would have no effect."""
    if isinstance(written, Config) and app_records.get_config_revision(written):
        raise FailedPrecondition(
            f"this client cannot change the variables of {get_stack_name(written)}: upgrade swarmctl"
        )
