"""Reads and writes the records of backup policies. Does no I/O.

Invariants:

- A policy and its job change in one transaction. The record's key is the ID of the job.
- No job has a record until the cluster's migration is recorded, because a leader of 0.5.0 would change only the job.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from msgspec.structs import asdict, replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.features.volume_backups.core.job_specs import build_job_spec, with_job_input
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.policies import BackupPolicy, StoredPolicy, UpdatePolicyRequest
from swarmbus.features.volume_backups.records import OVERRIDES_LABEL, POLICIES_KIND, RESTORE_TEST_LABEL
from swarmbus.features.volume_backups.system_tasks import list_backup_jobs
from swarmbus.kit.errors import Conflict
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Object, Resource, Service, select_objects
from swarmbus.kit.model.ownership import OWNER_LABEL
from swarmbus.kit.model.previous_release.nodes import needs_variables
from swarmbus.kit.model.spec_edits import add_labels, replace_labels, replace_task, without_keys
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.kit.state.transaction import build_write_op
from swarmbus.kit.state.view import StoreView

POLICIES: Final = RecordKind(POLICIES_KIND, "backup policies, by the ID of their job", BackupPolicy)


def read_policy(view: StoreView, job: Service) -> BackupPolicy:
    """Return the policy of a service that is a backup job."""
    return POLICIES.read(view, job.id) or import_policy(job.spec)


def list_policies(view: StoreView) -> tuple[StoredPolicy, ...]:
    jobs = list_backup_jobs(view.services.values())
    return tuple(StoredPolicy(job=job, policy=read_policy(view, job)) for job, _ in jobs)


def list_saved_policies(objects: Collection[Object]) -> list[StoredPolicy]:
    """Like ``list_policies``, for objects outside the store, such as those of a cluster backup."""
    saved = {POLICIES.get_key(obj): POLICIES.decode(obj) for obj in objects if isinstance(obj, Resource)}
    jobs = list_backup_jobs(select_objects(objects, Service))
    return [StoredPolicy(job=job, policy=saved.get(job.id) or import_policy(job.spec)) for job, _ in jobs]


def attach_policy(
    view: StoreView, job_id: str, spec: ServiceSpec, policy: BackupPolicy
) -> tuple[ServiceSpec, tuple[Object, ...]]:
    """Return a job's spec with its input and its owner, and the objects to write with it."""
    spec = with_job_input(spec, job_id, policy, has_variables=needs_variables(view.cluster, view.nodes.values()))
    labels = without_keys(spec.annotations.labels, OVERRIDES_LABEL)
    if (view.cluster and view.cluster.migrated) or POLICIES.find(view, job_id):  # A restore can bring a record earlier.
        writes = () if POLICIES.read(view, job_id) == policy else POLICIES.build(view, job_id, policy)
        return replace_labels(spec, labels | {OWNER_LABEL: f"{POLICIES_KIND}:{job_id}"}), writes
    # Without this label, a leader of 0.5.0 would reset an admin's settings.
    if overridden := sorted(name for name, value in asdict(policy.overrides).items() if value is not None):
        labels[OVERRIDES_LABEL] = " ".join(overridden)
    return replace_labels(spec, labels), ()


def update_policy(view: StoreView, request: UpdatePolicyRequest, fresh_id: str, now: float) -> RequestResult:
    """Return the writes that store a policy and its job. Raises a SwarmError if the job is invalid."""
    stored = next((each for each in list_policies(view) if each.job.name == request.name), None)
    if request.base != (stored and stored.policy):
        raise Conflict(f"backup job {request.name} was modified concurrently: try again")
    job_id = ServiceId(stored.job.id if stored else fresh_id)
    spec = build_job_spec(view, request.name, request.policy, stored.job.spec if stored else None)
    if request.starts_run:
        constraints = tuple(each for each in spec.task.placement.constraints if each != HELD)
        placement = replace(spec.task.placement, constraints=constraints)
        spec = replace_task(spec, force_update=spec.task.force_update + 1, placement=placement)
    if request.restore_test:
        spec = add_labels(spec, {RESTORE_TEST_LABEL: request.restore_test})
    spec, writes = attach_policy(view, job_id, spec, request.policy)
    if stored is None:
        result = create_service(view, CreateServiceRequest(spec=spec), job_id, now, is_derived=True)
    else:
        update = UpdateServiceRequest(service_id=job_id, version=stored.job.meta.version, spec=spec)
        result = update_service(view, update, now, is_derived=True)
    ops = map(build_write_op, writes)
    return RequestResult(ops=(*ops, *result.ops), obj=result.obj)
