"""Reads and changes backup policies through the leader, which derives their jobs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from secrets import token_hex
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import call_method, send_order
from swarmbus.features.volume_backups.core import policy_changes
from swarmbus.features.volume_backups.core.stored_policies import list_saved_policies
from swarmbus.features.volume_backups.policies import (
    LIST_POLICIES,
    UPDATE_POLICY,
    BackupPolicy,
    StoredPolicy,
    UpdatePolicyRequest,
)
from swarmbus.features.volume_backups.records import BackupRun
from swarmbus.features.volume_backups.spec.destinations import format_retention
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.workflows.repositories import open_repository
from swarmbus.kit.errors import Conflict, NotFound, PermissionDenied, Unimplemented
from swarmbus.kit.messages.control import ServiceReply
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.storage.local_volumes import NODE_ENGINE_NAME, VolumeKey
from swarmbus.kit.runtime.polling import Poll, retry
from swarmbus.operations.context import Context
from swarmbus.operations.system_services import build_service_name, choose_unused_service_name

_CONFLICT_WAIT_S: Final = 10.0
_CONFLICT_PAUSE_S: Final = 0.05


async def fetch_policies(context: Context) -> Sequence[StoredPolicy]:
    """Return all policies. Users other than admins get only what the jobs show them."""
    if await context.is_admin():
        with suppress(Unimplemented, PermissionDenied):  # A manager runs 0.5.0, so no job has a record.
            return (await call_method(context.client, LIST_POLICIES, Empty())).policies
    return list_saved_policies(await context.client.services.list())


async def _send(context: Context, request: UpdatePolicyRequest) -> Service:
    reply = await send_order(context.client, UPDATE_POLICY, request)
    return reply.service if isinstance(reply, ServiceReply) else await context.client.services.get(request.name)


async def choose_job_name(context: Context, subject: str, verb: str = "backup") -> str:
    return choose_unused_service_name(await context.client.services.list(), build_service_name(verb, subject))


async def create_policy(context: Context, subject: str, policy: BackupPolicy) -> Service:
    """Store a new policy, and return its job, which is named after ``subject``."""
    return await _send(context, UpdatePolicyRequest(name=await choose_job_name(context, subject), policy=policy))


async def update_policy(
    context: Context,
    job: Service,
    change: Callable[[BackupPolicy], BackupPolicy],
    *,
    starts_run: bool = False,
    restore_test: str = "",
) -> StoredPolicy:
    """Change the policy of a job. ``change`` is called again after a concurrent change. Raises NotFound."""

    async def attempt() -> StoredPolicy:
        stored = next((each for each in await fetch_policies(context) if each.job.id == job.id), None)
        if stored is None:
            raise NotFound(f"service {job.name} not found")
        policy = change(stored.policy)
        if policy == stored.policy and not (starts_run or restore_test):
            return stored
        request = UpdatePolicyRequest(
            name=job.name, policy=policy, base=stored.policy, starts_run=starts_run, restore_test=restore_test
        )
        return StoredPolicy(job=await _send(context, request), policy=policy)

    return await retry(attempt, Poll(context.clock, _CONFLICT_WAIT_S, _CONFLICT_PAUSE_S), Conflict)


async def start_run(context: Context, job: Service, **requests: str) -> Service:
    """Run a job now, and create a snapshot even if its volume is unchanged. ``requests`` are fields of ``BackupRun``."""

    def add_requests(policy: BackupPolicy) -> BackupPolicy:
        return replace(policy, run=replace(policy.run, upload=policy.run.upload and token_hex(8), **requests))

    return (await update_policy(context, job, add_requests, starts_run=True)).job


async def change_settings(
    context: Context, old: StoredPolicy, change: Callable[[BackupPolicy], BackupPolicy]
) -> StoredPolicy:
    """Like ``update_policy``, but report the settings that changed."""
    if change(old.policy) == old.policy:
        return old
    new, report = await update_policy(context, old.job, change), context.output.print_to_stderr
    report(f"updated backup job {old.job.name}")
    for line in policy_changes.describe_changes(old.policy, new.policy):
        report(f"  {line}")
    if policy_changes.is_new_destination(old.policy, new.policy):
        report(f"earlier backups remain in {old.policy.to}: restore them with --from {old.policy.to}")
    return new


def find_policy(policies: Sequence[StoredPolicy], key: VolumeKey, *, is_cluster: bool = False) -> StoredPolicy | None:
    """Return the user's policy of a volume, or the cluster's."""
    return next((each for each in policies if (each.policy.volume, each.policy.is_cluster) == (key, is_cluster)), None)


def propose_policy(policies: Sequence[StoredPolicy], key: VolumeKey) -> BackupPolicy:
    """Return the defaults for a volume. Its repository has its name, with a prefix if another volume's has that."""
    taken = {each.policy.repository.lower() for each in policies if not each.policy.is_cluster}
    name = key.name
    while name.lower() in taken:
        name = f"{key.engine or NODE_ENGINE_NAME}-{name}"
    return policy_changes.build_default_policy(VolumeCopy(name=key.name, engine=key.engine), name)


async def apply_volume_options(
    context: Context, key: VolumeKey, options: BackupOptions, request: str = ""
) -> StoredPolicy:
    """Create or change the user's policy of a volume, and report that. ``request`` is for a new job's first run."""
    policies = await fetch_policies(context)
    known = find_policy(policies, key)
    old = propose_policy(policies, key) if known is None else known.policy
    # Validate the options first, so that a conflict is rejected before a secret or a backup store is created.
    policy_changes.apply_options(old, options)
    source = await open_repository(context, old.repository, options.to, options.given, creates_key=True)
    options, where = replace(options, given=source.name_secrets(options.given)), source.where
    if known is not None:
        return await change_settings(
            context, known, lambda policy: policy_changes.apply_options(policy, options, where)
        )
    policy = replace(policy_changes.apply_options(old, options, where), run=BackupRun(request=request))
    job = await create_policy(context, policy.repository, policy)
    context.output.print_to_stderr(f"created backup job {job.name}, which keeps {format_retention(policy.keep)}")
    if policy.keep:
        context.output.print_to_stderr(f"  {policy_changes.describe_retention_scope(policy)}")
    return StoredPolicy(job=job, policy=policy)
