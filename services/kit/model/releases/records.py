"""Releases: the numbered records of a stack's deployments, which the leader runs.

A release is stored as a resource of a built-in extension.

Invariants:

- Only the leader writes a record, and its payload is never returned as a resource.
- The specs in a plan are only as trustworthy as the record's author, who may not have been allowed to apply them.
- A record has registry logins and the data of rotations only while its release needs them, and never returns them.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.errors import Conflict, Problem
from swarmbus.kit.model.actors import parse_actor_user
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.derived_ids import derive_version_id
from swarmbus.kit.model.extensions import RELEASE_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import NodeId, ResourceId, SecretId, ServiceId
from swarmbus.kit.model.objects import Object, Resource
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.security.grants import Grant
from swarmbus.kit.model.security.registry_logins import without_login
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Annotations, ConfigSpec, Dependency, SecretSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.status.remedy import SuggestedCommand
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold

RELEASE_KIND_SPEC: Final = ExtensionSpec(
    annotations=Annotations(name=RELEASE_KIND), description="releases of stacks; see `swarmctl stack history`"
)
RELEASES_MAX: Final = 10
"""The number of releases that each stack retains."""
PARTIAL_RELEASES_MAX: Final = 20
"""The number of partial releases that it retains in addition, so that they never displace earlier code."""
REJECTION_S: Final = 600.0
"""How long after a rejected or superseded deployment the same user's rollback counts as the reaction to it."""
BASELINE_SOURCE: Final = "existing services"
MIGRATION_SOURCE: Final = "migration from Docker Swarm"
RELEASE_STACK_LABEL: Final = "swarmbus.release.stack"
RELEASE_STATE_LABEL: Final = "swarmbus.release.state"


class PlanAction(StrEnum):
    CREATE = "create"
    UPDATE = "update"
    LEAVE = "leave"
    REMOVE = "remove"


class ReleaseState(StrEnum):
    DEPLOYING = "deploying"
    AWAITING_PROMOTION = "awaiting promotion"
    ROLLING_BACK = "rolling back"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    """The release doesn't work, and at least some of its changes remain."""
    ROLLED_BACK = "rolled back"
    SUPERSEDED = "superseded"
    """Another client changed one of the services before the release was verified."""

    @property
    def is_active(self) -> bool:
        return self in {ReleaseState.DEPLOYING, ReleaseState.AWAITING_PROMOTION, ReleaseState.ROLLING_BACK}

    @property
    def is_running(self) -> bool:
        """Whether the release is active, and ends without a user's decision."""
        return self in {ReleaseState.DEPLOYING, ReleaseState.ROLLING_BACK}


class ReleaseStep(Value):
    """The action for one service."""

    verb: PlanAction
    name: str
    spec: ServiceSpec | None = None
    """The desired spec, or None if the service is removed."""
    service_id: ServiceId | None = None
    old: ServiceSpec | None = None
    """The service's current spec, which the plan is based on."""
    needs: tuple[Dependency, ...] = ()
    """The services of earlier steps that must meet a condition before this step is applied."""
    after_backing: tuple[str, ...] = ()
    """The services that a release job may need. It waits for them, but runs even if they fail."""


class HintScope(Value):
    """The hints that a release leaves out, because of the command that started it."""

    offered: tuple[str, ...] = ()
    """The problems that get no hint, because the command's output ends with the setup that fixes them."""
    has_default_name: bool = False
    """Whether ``swarmctl deploy`` finds the application's name without ``--name``."""
    has_package_hint: bool = False
    """Unused. Stored plans have this field."""
    has_planned_setup: bool = False
    """Unused. Stored plans and clients of 0.5.0 have this field."""
    keeps_replicas: bool = False
    """Whether the next deployment keeps the replica counts, because the application has no stack file."""

    def format_deploy_command(self, app: str) -> str:
        return "swarmctl deploy" if self.has_default_name else f"swarmctl deploy --name {app}"


class Sharing(Value):
    """The changes that give operators control of a stack. The leader applies them when an admin's release succeeds."""

    jobs: tuple[ReleaseStep, ...] = ()
    """The updates of one-time jobs, which don't run again."""
    objects: tuple[str, ...] = ()
    """The IDs of the secrets and networks without a stack that are shared with this one."""


class PlannedRotation(Value):
    """A new version of either a secret or a config. The specs of its plan already have its ID."""

    request_id: str
    secret: SecretSpec | None = None
    config: ConfigSpec | None = None
    skipped: tuple[str, ...] = ()
    """The services that keep their version of the config until their step."""

    @property
    def noun(self) -> str:
        return "config" if self.secret is None else "secret"

    @property
    def name(self) -> str:
        spec = self.secret or self.config
        return "" if spec is None else spec.annotations.name

    @property
    def version_id(self) -> str:
        return derive_version_id(self.noun, self.request_id)


class ReleasePlan(Value):
    """Everything that is needed to apply, verify, and roll back a release."""

    stack: str
    source: str = ""
    """The names of the stack files, or the command that made the release."""
    file: str = ""
    """The stack file as written."""
    restores: int = 0
    """For a rollback, the number of the release that it restores."""
    is_rollback: bool = False
    """Whether the steps restore an earlier version, so canary releases are skipped."""
    steps: tuple[ReleaseStep, ...] = ()
    removals: tuple[ReleaseStep, ...] = ()
    """The steps that are applied only once the new version works."""
    rotated: tuple[str, ...] = ()
    """The types and names of the secrets and configs that the deployment rotates."""
    rotations: tuple[PlannedRotation, ...] = ()
    """The rotations that precede the first step. The record drops them once they are applied."""
    rollback_targets: dict[str, ServiceSpec] = {}
    """The specs to roll back to, for services whose configs were rotated or whose last update doesn't run."""
    built: tuple[str, ...] = ()
    """The services that run code that was built from source."""
    is_app: bool = False
    """Whether the stack was deployed from its source directory."""
    rolls_back: bool = False
    """Whether a failure rolls back all services. Otherwise, each service's own failure action applies."""
    is_partial: bool = False
    """Whether the release keeps the code."""
    change: AppChange | None = None
    """A partial release stores this in the transaction that records it, and any other only if it succeeds."""
    previous_app: App = App()
    """The entries that the change replaces, as they were when the release started. The leader sets this."""
    undoes: tuple[int, ...] = ()
    """For a rollback that keeps the code, the numbers of the partial releases that it undoes."""
    timeout_s: float | None = None
    idle_s: float = 60.0
    watch_s: float | None = None
    check_path: str = "/"
    quiet: bool = False
    is_path_chosen: bool = False
    """Whether the user chose ``check_path``. Only the default path needs this field; see ``has_chosen_path``."""
    is_detached: bool = False
    """Unused. Stored plans and clients of 0.5.0 have this field."""
    backups: bytes = b""
    """The stack's ``x-backup`` settings, in the encoding of the feature that defines that key."""
    pruned: tuple[tuple[str, str], ...] = ()
    """The type and name of each secret, config, and network that is removed once the new version works."""
    public_hosts: dict[NodeId, str] = {}
    """The hosts at which the user reaches some nodes. The addresses of the release have them instead of the nodes' own."""
    hint_scope: HintScope = HintScope()
    follows: int | None = None
    """If set, the plan is rejected unless this is the number of the stack's latest release, or 0 if it has none."""
    runtimes: dict[str, str] = {}
    """The runtimes that the deployment bundled, with their versions, by service name."""
    input_digests: tuple[str, ...] = ()
    """Digests of the names of the outside files and shell variables that the deployment read."""
    commit: str = ""
    commit_message: str = ""
    is_dirty: bool = False
    commit_path: str = ""
    """The application's directory in the repository, if the deployment read nothing but the commit."""
    notices: tuple[int, ...] = ()
    """The checksums of the lines that the next deployment doesn't repeat."""
    sharing: Sharing | None = None
    drops_protections: bool = False
    """Whether the user confirmed that ports may lose protections, such as ``basic-auth``."""

    @property
    def source_files(self) -> list[str]:
        """For a deployment, the names of the files in ``source``, which an application's version follows."""
        return self.source.rsplit(" at ", 1)[0].split(", ")

    @property
    def has_stack_file(self) -> bool:
        """Whether the user's command read a stack file or named a stack, so that hints may name the file's keys."""
        return not self.is_app or (bool(self.file) and not self.is_rollback and not self.hint_scope.keeps_replicas)

    @property
    def undo(self) -> AppChange | None:
        """The change that restores the entries that the release changes."""
        return self.change and self.previous_app.select(self.change.entries)

    @property
    def has_chosen_path(self) -> bool:
        return self.is_path_chosen or self.check_path != "/"

    @property
    def all_steps(self) -> tuple[ReleaseStep, ...]:
        return (*self.steps, *self.removals)

    @property
    def changed(self) -> set[str]:
        """The names of the services that the steps change, apart from the removals that follow the verification."""
        return {step.name for step in self.steps if step.verb is not PlanAction.LEAVE} | self.rollback_targets.keys()

    @property
    def specs(self) -> dict[str, ServiceSpec]:
        return {step.name: step.spec for step in self.steps if step.spec is not None}


class ReleaseError(Value):
    """A stored ``SwarmError``."""

    service: str = ""
    """The service that doesn't work. Empty for an error that stopped the release."""
    code: int
    message: str
    notes: tuple[str, ...] = ()
    problems: tuple[Problem, ...] = ()
    has_output: bool = False
    """Whether a task failed, and the notes have its output."""


class SettingsReport(Value):
    """The problems in the settings that a service's server has loaded. A report without any ends an earlier issue."""

    service: str
    dangers: tuple[str, ...] = ()
    """Why the service is unsafe to expose. Viewers may read these and the remedy."""
    remedy: str = ""
    commands: tuple[SuggestedCommand, ...] = ()
    hints: tuple[str, ...] = ()
    """The steps that end the dangers. They can have the values of variables."""
    warnings: tuple[str, ...] = ()
    """Other problems, which can end without a release and so aren't issues."""
    ignores_database: bool = False
    """Whether the server stores its data in a file, although it has the URL of a database."""


class ReleaseStatus(Value):
    """The progress of a release, from which another leader can continue it."""

    state: ReleaseState = ReleaseState.DEPLOYING
    applied: int = 0
    """The number of steps that have been applied."""
    already_failing: tuple[str, ...] | None = None
    """The services that didn't work before the release, which a rollback wouldn't fix. None until they are checked."""
    had_rejected_host: tuple[str, ...] = ()
    """The services in ``already_failing`` that only rejected the host of their address."""
    had_canary: tuple[str, ...] = ()
    """The services whose version before the release was a canary, which a rollback must not promote."""
    watched_at: float = 0.0
    """The time at which all new versions had converged, or 0."""
    errors: tuple[ReleaseError, ...] = ()
    undone: tuple[str, ...] = ()
    """The services that the rollback changes."""
    warnings: tuple[str, ...] = ()
    """Reports each access control that the rollback removed."""
    awaiting_promotion: tuple[str, ...] = ()
    addresses: tuple[PublishedAddress, ...] = ()
    responded: tuple[tuple[str, int, int], ...] = ()
    """The service, published port, and ``Reach`` of each check: before the release or, once it has succeeded, after it."""
    was_down: tuple[str, ...] = ()
    """The services whose tasks didn't all run before the release."""
    ran_once: tuple[str, ...] = ()
    """The services other than jobs that had run to completion before the release, so a rollback must not rerun them."""
    tolerated: tuple[str, ...] = ()
    """The services that don't work, although the release neither changed them nor made them worse."""
    has_backups: bool = False
    """Whether the plan's backup jobs were applied."""
    pruned: tuple[tuple[str, str], ...] | None = None
    """The objects of the plan's ``pruned`` that were removed, or None if the release didn't try."""
    settings: tuple[SettingsReport, ...] = ()
    never_worked: tuple[str, ...] = ()
    """The processes in ``was_down`` that failed in every earlier release, and so have no version to roll back to."""
    holds: tuple[TrafficHold, ...] = ()
    """The services whose new tasks get no traffic until they pass the release's check."""

    @property
    def has_rotated(self) -> bool:
        """Whether the release is past its rotations."""
        return self.already_failing is not None or self.applied > 0


class ReleaseChange(Value):
    """The changes of a release to one service or, without a service, to the stack."""

    service: str = ""
    verb: PlanAction = PlanAction.UPDATE
    old_image: str = ""
    image: str = ""
    """The new image. Both images are empty if the service keeps its image."""
    settings: tuple[str, ...] = ()
    """Names the other changes, without their values."""


class Release(Value):
    """The summary of a release, which every user of its stack may see."""

    id: ResourceId
    stack: str
    number: int
    by: str
    started_at: float
    finished_at: float = 0.0
    source: str = ""
    restores: int = 0
    state: ReleaseState = ReleaseState.DEPLOYING
    failed_services: tuple[str, ...] = ()
    images: dict[str, str] = {}
    """The image of each service, by service name."""
    is_partial: bool = False
    """Whether the release changed only variables or settings, and so doesn't describe the whole stack."""
    undoes: tuple[int, ...] = ()
    """The partial releases that this one undoes."""
    can_restore: bool = False
    """Whether a rollback can restore the release."""
    origin: int = 0
    """For a rollback, the release that first deployed its version, which it may restore through other rollbacks."""
    one_time: tuple[str, ...] = ()
    """The services that were known to run only once, such as migrations, when the release started or ended."""
    rejections: dict[str, float] = {}
    """When each user's deployment was last rejected or superseded. A control socket's name is empty."""
    rejection_counts: dict[str, int] = {}
    """How many rollbacks each user in ``rejections`` may send as a reaction, because pipelines can share a user."""
    changes: tuple[ReleaseChange, ...] | None = None
    """None if the release recorded existing services, or if an earlier version recorded it."""
    account: str = ""
    """The name of the author's account on its host, if known. It is only for display."""
    runtimes: dict[str, str] = {}
    """The runtimes in each service's image, with their versions, if known. They are only for display."""
    commit: str = ""
    """The full hash of the Git commit of the code, if known. No permission depends on it."""
    commit_message: str = ""
    """The commit's subject line."""
    is_dirty: bool = False
    """Whether the code had uncommitted changes."""


class Authorship(Value):
    """The leader's own knowledge of a stack when an operator's release started."""

    by_admin: tuple[str, ...] = ()
    """The services for which the plan repeats the stored spec, which an admin wrote."""
    protected: tuple[str, ...] = ()
    grants: tuple[Grant, ...] = ()


class ReleaseRecord(Value):
    release: Release
    status: ReleaseStatus = ReleaseStatus()
    user_key: bytes = b""
    """The public key of the user whose permissions the release runs with. Empty for a node's control socket."""
    author: User | None = None
    """The operator who supplied the specs, or could have written those of existing services. None for an admin."""
    authorship: Authorship | None = None
    """None without an author."""
    removed_logins: tuple[ServiceSpec, ...] = ()
    """While an operator's release is active, the image and the registry login of each service that it removes early."""
    config_ids: tuple[str, ...] = ()
    """The versions of configs that a rollback to or from this release needs."""
    fingerprint: bytes = b""
    """A digest of the services' specs and the stack file."""
    removes_early: bool = False
    """Whether a service is removed before the verification, so a rollback may create it again."""
    allocated_ports: tuple[tuple[str, tuple[str, Protocol, int, int], int], ...] = ()
    """The service, the ``PortKey``, and the number of each port that the cluster had allocated before this release."""
    packed_plan: bytes

    def unpack_plan(self) -> ReleasePlan:
        return msgspec.msgpack.decode(zlib.decompress(self.packed_plan), type=ReleasePlan)


def pack_plan(plan: ReleasePlan) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(plan), level=1)


def without_credentials(plan: ReleasePlan) -> ReleasePlan:
    def strip(step: ReleaseStep) -> ReleaseStep:
        return replace(step, spec=step.spec and without_login(step.spec), old=step.old and without_login(step.old))

    return replace(
        plan,
        steps=tuple(map(strip, plan.steps)),
        removals=tuple(map(strip, plan.removals)),
        rotations=(),
        rollback_targets={name: without_login(spec) for name, spec in plan.rollback_targets.items()},
    )


def encode_release(record: ReleaseRecord) -> Resource:
    release = record.release
    labels = {RELEASE_STACK_LABEL: release.stack, RELEASE_STATE_LABEL: release.state.value}
    annotations = Annotations(name=f"release:{release.stack}:{release.number}:{release.id[:6]}", labels=labels)
    spec = ResourceSpec(annotations=annotations, kind=RELEASE_KIND, payload=msgspec.msgpack.encode(record))
    return Resource(id=release.id, spec=spec)


def get_release_stack(item: Object) -> str:
    """Return the stack that a release belongs to, without decoding it. Empty for any other object."""
    if isinstance(item, Resource) and item.spec.kind == RELEASE_KIND:
        return item.spec.annotations.labels.get(RELEASE_STACK_LABEL, "")
    return ""


def is_active_release(resource: Resource) -> bool:
    """Return whether a resource is a release that is still running, without decoding it."""
    state = resource.spec.annotations.labels.get(RELEASE_STATE_LABEL)
    return resource.spec.kind == RELEASE_KIND and any(each == state and each.is_active for each in ReleaseState)


def has_release_failed(resource: Resource) -> bool:
    """Return whether a release has finished without success, without decoding it."""
    state = resource.spec.annotations.labels.get(RELEASE_STATE_LABEL)
    return state in {ReleaseState.FAILED, ReleaseState.ROLLED_BACK, ReleaseState.SUPERSEDED}


def decode_releases(resources: Iterable[Resource]) -> list[ReleaseRecord]:
    """Return the releases among resources, oldest first. A record that can't be decoded is skipped."""
    records = []
    for resource in filter(get_release_stack, resources):
        try:
            records.append(msgspec.msgpack.decode(resource.spec.payload, type=ReleaseRecord))
        except msgspec.DecodeError:
            continue
    return sorted(records, key=lambda each: (each.release.number, each.release.started_at))


def find_current_release(history: Sequence[Release]) -> Release | None:
    """Return the release that is in effect: the last one that describes the whole stack and wasn't rolled back."""
    full = (each for each in reversed(history) if not each.is_partial)
    return next((each for each in full if each.state is not ReleaseState.ROLLED_BACK), None)


def find_last_applied_release(history: Sequence[Release]) -> Release | None:
    """Return the last release that wasn't rolled back, even if it changed only variables or settings."""
    return next((each for each in reversed(history) if each.state is not ReleaseState.ROLLED_BACK), None)


def get_latest_number(history: Sequence[Release]) -> int:
    return history[-1].number if history else 0


def check_is_latest(number: int | None, history: Sequence[Release]) -> None:
    """Raise Conflict unless ``number`` is None or that of the latest release. 0 stands for no release."""
    if number is None or number == get_latest_number(history):
        return
    event = (
        f"release {history[-1].number} of stack {history[-1].stack} was started" if history else "the stack was removed"
    )
    raise Conflict(f"{event} in the meantime, so nothing was deployed: review the stack's releases, and start again")


def describe_lost_access(release: Release) -> str:
    return f"{parse_actor_user(release.by)} was removed, or their credential expired"


def is_same_deployment(deployed: ServiceSpec, current: ServiceSpec) -> bool:
    """Return whether a service still runs what a release gave it.

    Scaling the service, restarting it, rotating a secret, or replacing its registry login doesn't change that.
    """
    fingerprints = {each.annotations.labels.get(DEPLOYED_LABEL, "") for each in (deployed, current)}
    return len(fingerprints) == 1 and _get_deployed_task(deployed) == _get_deployed_task(current)


def _get_deployed_task(spec: ServiceSpec) -> TaskSpec:
    container = spec.task.container
    secrets = tuple(replace(each, secret_id=SecretId("")) for each in container.secrets)
    return replace(spec.task, force_update=0, container=replace(container, secrets=secrets, registry_auth=""))


def concurrent_change_error(name: str, done: str = "changed") -> Conflict:
    """Return the error for a service that changed after the plan was computed."""
    return Conflict(
        f"service {name!r} was {done} by another client after the plan was computed",
        hint="deploy again to compute a new plan",
    )
