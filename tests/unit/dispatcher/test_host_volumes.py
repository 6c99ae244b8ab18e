"""Tests that a named volume that leads to the host counts as host access, whenever that volume appears."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.services import create_service
from swarmbus.dispatcher.core.migrations.operator_records import FIRST_REPORT_S
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.exposed_volumes import VolumeExposure
from swarmbus.dispatcher.core.permissions.operator_volumes import (
    EXPOSED_PREFIX,
    OPERATOR_VOLUMES,
    list_isolated_volumes,
)
from swarmbus.features.databases.records import MEMBER_LABEL
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages import control
from swarmbus.kit.messages.exec import OPEN, OpenExec, RunCommand
from swarmbus.kit.messages.input_limits import truncate_to_size_limit
from swarmbus.kit.model.objects import Config, EngineDescription, Extension, LocalVolume, Node, Service
from swarmbus.kit.model.releases.records import (
    Release,
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    encode_release,
    pack_plan,
)
from swarmbus.kit.model.security.host_volumes import build_host_volume_report, list_host_volumes, reports_host_volumes
from swarmbus.kit.model.security.users import KIND_SPEC
from swarmbus.kit.model.specs import Annotations, ConfigSpec, Mount, Replicated, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import (
    HeldVolume,
    VolumeKey,
    build_local_volume_id,
    get_volume_key,
    get_volume_reference_names,
)
from swarmbus.kit.model.typed_data.node_reports import HOST_VOLUMES
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, expiry_record_name, parse_expiry_record
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from tests.shell.permissions.test_system_objects import BACKUP
from tests.support.components.user_requests import (
    OPERATOR,
    SITE_OPERATOR,
    Manager,
    build_account,
    build_spec,
    build_state,
    send,
)
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_node

DATA = VolumeKey(engine="docker", name="site_data")
COPY = LocalVolume(id=build_local_volume_id("n1", DATA), node_id="n1", held=HeldVolume(name=DATA.name, engine="docker"))


def node_with(*volumes: VolumeKey, mounted: tuple[VolumeKey, ...] = ()) -> Node:
    node, engine = (
        a_node("n1"),
        EngineDescription(plugins=HOST_VOLUMES.encode(build_host_volume_report(volumes, mounted))),
    )
    return replace(node, description=replace(node.description, engine=engine))


def mounting(*sources: str, name: str = "site_web", **fields: Any) -> ServiceSpec:
    return build_spec(
        name, mounts=tuple(Mount(type=MountType.VOLUME, source=each, target=f"/{each}", **fields) for each in sources)
    )


def update(**fields: Any) -> control.UpdateServiceRequest:
    return control.UpdateServiceRequest(service_id="s1", version=0, **fields)


def list_isolated(state: StoreState, name: str = "site_web") -> tuple[str, ...]:
    service = state.find_service_by_name(name)
    return list_isolated_volumes(state, state.spec(service.id, service.spec_version))


def apply(method: Any, request: Any, *objects: Any) -> StoreState:
    state = build_state(build_account(OPERATOR), *objects)
    run_async(Manager(state).send(OPERATOR, method, request))
    return state


MOUNTED, PLAIN = Service(id="s1", spec=mounting(DATA.name)), Service(id="s1", spec=mounting())


@pytest.mark.parametrize("user", [OPERATOR, SITE_OPERATOR], ids=["unscoped", "scoped"])
@pytest.mark.parametrize(
    ("method", "message", "stored"),
    [
        (control.CREATE_SERVICE, control.CreateServiceRequest(spec=mounting(DATA.name, name="site_new")), PLAIN),
        (control.UPDATE_SERVICE, update(spec=MOUNTED.spec), PLAIN),
        (control.UPDATE_SERVICE, update(spec=PLAIN.spec), MOUNTED),
        (control.UPDATE_SERVICE, update(rollback=True), replace(PLAIN, spec_version=2, previous_spec=MOUNTED.spec)),
        (OPEN, OpenExec(task_id="s1", act=RunCommand(argv=("sh",))), MOUNTED),
    ],
    ids=["create", "add mount", "change", "roll back", "exec"],
)
def test_operator_is_denied_only_when_volume_is_host_volume(user, method, message, stored) -> None:
    exposure = OPERATOR_VOLUMES.build(build_state(), f"{EXPOSED_PREFIX}data", (DATA.name,))
    send(user, method, message, stored, node_with(replace(DATA, engine="")), COPY, *exposure)
    with pytest.raises(PermissionDenied, match=r"host access \(host volume site_data\)"):
        send(user, method, message, stored, node_with(DATA), COPY)


def test_operator_cannot_pin_or_remove_host_volume() -> None:
    with pytest.raises(PermissionDenied, match="is a host volume"):
        PermissionCheck(OPERATOR, build_state(node_with(DATA))).check_change(COPY, None)


def test_operator_cannot_add_existing_volume_of_node_that_does_not_report() -> None:
    send(OPERATOR, control.UPDATE_SERVICE, update(spec=mounting(DATA.name, "site_new")), MOUNTED, a_node("n1"), COPY)
    with pytest.raises(PermissionDenied, match="n1, which must be upgraded"):
        send(OPERATOR, control.UPDATE_SERVICE, update(spec=MOUNTED.spec), PLAIN, a_node("n1"), COPY)


def test_volumes_of_operators_change_are_isolated() -> None:
    assert list_isolated(apply(control.CREATE_SERVICE, control.CreateServiceRequest(spec=MOUNTED.spec))) == (DATA.name,)
    assert list_isolated(apply(control.UPDATE_SERVICE, update(spec=mounting(DATA.name, "b")), MOUNTED)) == (
        DATA.name,
        "b",
    )


def test_volume_of_earlier_version_stays_isolated_when_operator_mounts_another() -> None:
    state = apply(control.UPDATE_SERVICE, update(spec=MOUNTED.spec), PLAIN)
    request = control.build_spec_update(state.services["s1"], mounting("site_other"))
    run_async(Manager(state).send(OPERATOR, control.UPDATE_SERVICE, request))
    assert list_isolated_volumes(state, state.spec("s1", 2)) == (DATA.name,)


@pytest.mark.parametrize("node", [node_with(), node_with(DATA)], ids=["unreported", "reported"])
def test_admins_service_keeps_host_volume_when_operator_scales_and_restarts_it(node: Node) -> None:
    spec = replace(MOUNTED.spec, mode=Replicated(replicas=2), task=replace(MOUNTED.spec.task, force_update=1))
    assert list_isolated(apply(control.UPDATE_SERVICE, update(spec=spec), MOUNTED, node)) == ()


def build_cluster(node: Node, *, has_operator: bool = True) -> MemorySwarm:
    swarm = MemorySwarm(0)
    swarm.write(create(node))
    for name, volume in (("site_agent", DATA.name), ("site_web", "site_files"), ("shop_web", "shop_files")):
        swarm.create_service(mounting(volume, name=name))
    if has_operator:
        swarm.write(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(SITE_OPERATOR)))
    swarm.become_leader()
    swarm.advance_time(3 * FIRST_REPORT_S)
    return swarm


def test_upgrade_isolates_only_unprotected_services_of_operators_stacks() -> None:
    swarm = build_cluster(a_node("n1"))
    assert list_isolated(swarm.state) == ()
    swarm.change_node("n1", description=node_with(DATA).description)
    swarm.advance_time(3 * FIRST_REPORT_S)
    swarm.create_service(mounting("site_later", name="site_admin"))
    swarm.become_leader()
    swarm.advance_time(3 * FIRST_REPORT_S)
    names = ("site_web", "site_agent", "shop_web", "site_admin")
    assert [list_isolated(swarm.state, name) for name in names] == [("site_files",), (), (), ()]


def test_admins_one_off_task_of_operators_service_is_isolated() -> None:
    swarm = build_cluster(node_with())
    annotations = Annotations(name="run", labels={ONE_OFF_LABEL: "site_web"})
    swarm.create_service(replace(mounting("site_files"), annotations=annotations))
    assert list_isolated(swarm.state, "run") == ("site_files",)


def test_admins_services_get_no_record_before_or_after_first_operator() -> None:
    swarm = build_cluster(node_with(DATA), has_operator=False)
    assert not swarm.state.resources
    swarm.write(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(SITE_OPERATOR)))
    swarm.settle()
    swarm.become_leader()
    swarm.advance_time(3 * FIRST_REPORT_S)
    assert list_isolated(swarm.state) == ()


def test_record_lasts_until_admin_grants_host_access_or_removes_service() -> None:
    swarm = build_cluster(node_with())
    swarm.update_service("site_web", mounting("site_files", "added"))
    assert list_isolated(swarm.state) == ("site_files",)
    swarm.update_service("site_web", mounting("site_files", volume_driver_options={"device": "/srv"}))
    assert list_isolated(swarm.state) == ()
    swarm.remove_service("site_web")
    swarm.settle()
    assert OPERATOR_VOLUMES.find(swarm.state, "id-site_web") is None


def test_node_with_too_many_host_volumes_reports_mounted_ones_and_its_doubt() -> None:
    node = node_with(DATA, *(replace(DATA, name=f"a{number}") for number in range(5000)), mounted=(DATA,))
    assert truncate_to_size_limit(node.description) == node.description
    assert DATA in list_host_volumes([node])
    assert not reports_host_volumes(node)


@pytest.mark.parametrize("author", [SITE_OPERATOR, None], ids=["operator", "admin"])
@pytest.mark.parametrize("fields", [{"restores": 1}, {"state": ReleaseState.ROLLING_BACK}, {}], ids=str)
def test_admins_rollback_restores_record_of_operators_service(author, fields) -> None:
    first, plan = Release(id="r1", stack="site", number=1, by="", started_at=0), pack_plan(ReleasePlan(stack="site"))
    state = build_state(
        encode_release(
            ReleaseRecord(release=replace(first, state=ReleaseState.SUCCEEDED), author=author, packed_plan=plan)
        ),
        encode_release(ReleaseRecord(release=replace(first, id="r2", number=2, **fields), packed_plan=plan)),
    )
    request = control.CreateServiceRequest(spec=MOUNTED.spec)
    result = PermissionCheck(None, state).evaluate(lambda: create_service(state, request, "s1", 0), request)
    state.apply(Transaction(client="admin", sequence=1, at=0, ops=result.ops))
    assert list_isolated(state) == ((DATA.name,) if author and fields else ())


@pytest.mark.parametrize("source", ["site_files", "site_{{.Node.Hostname}}"])
def test_volume_stays_exposed_after_its_service_until_admin_only_service_mounts_it(source: str) -> None:
    def native(volume: str) -> ServiceSpec:
        container = replace(mounting(volume).task.container, image="", command=("serve",))
        return replace(mounting(), task=replace(mounting().task, driver="process", container=container))

    def find_gained() -> list[tuple[str, bool]]:
        after = build_state(Service(id="s1", spec=native(source)))
        return [(each.name, each.is_known) for each in VolumeExposure(swarm.state).find_gained(after, ["site_web"])]

    swarm = MemorySwarm(1)
    swarm.write(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(SITE_OPERATOR)))
    swarm.create_service(replace(mounting(), task=replace(mounting("site_files").task, driver="fake")))
    swarm.advance_time(60)
    assert find_gained() == [("site_files", True)]
    swarm.remove_service("site_web")
    swarm.become_leader()
    swarm.advance_time(60)
    assert find_gained() == [("site_files", True)]
    swarm.create_service(replace(native("site_files"), annotations=Annotations(name="own")))
    swarm.advance_time(60)
    assert find_gained() == []
    swarm.remove_service("own")
    swarm.advance_time(60)
    assert find_gained() == [("site_files", False)]


def test_volume_has_no_record_if_its_service_is_removed_before_its_node_reports_it() -> None:
    """An admin's deployment therefore distrusts the existing volumes of persistent paths."""
    swarm = build_cluster(node_with())
    swarm.remove_service("site_agent")
    swarm.write(create(COPY))
    swarm.settle()
    exposure = VolumeExposure(swarm.state)
    assert DATA.name in exposure.existing - exposure.exposed


def test_backup_job_does_not_make_volume_of_operator_trusted() -> None:
    container = replace(BACKUP.spec.task.container, mounts=MOUNTED.spec.task.container.mounts)
    backup = replace(BACKUP, spec=replace(BACKUP.spec, task=replace(BACKUP.spec.task, container=container)))
    assert VolumeExposure(build_state(build_account(OPERATOR), COPY, MOUNTED, backup)).exposed == {DATA.name}


def leave_unused_volume(*, is_admin_only: bool) -> StoreState:
    """Return a cluster with one volume, whose service was removed."""
    swarm = MemorySwarm(1)
    swarm.write(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(SITE_OPERATOR)))
    task = replace(mounting("site_files").task, driver="fake")
    if is_admin_only:
        task = replace(task, driver="process", container=replace(task.container, image="", command=("serve",)))
    swarm.create_service(replace(mounting(), task=task))
    swarm.advance_time(60)
    swarm.remove_service("site_web")
    swarm.advance_time(60)
    return build_state(*swarm.state.local_volumes.values(), *swarm.state.resources.values())


def build_change(action: str, state: StoreState) -> tuple[Any, Any]:
    (volume,) = state.local_volumes.values()
    if action == "mount":
        return None, Service(id="s2", spec=mounting(volume.name))
    if action == "remove":
        return volume, None
    expiry = StackEnd(stack="site", at=1.0, volumes=(get_volume_reference_names(get_volume_key(volume.held))[1],))
    annotations = Annotations(name=expiry_record_name("site"), labels=expiry.labels)
    return None, Config(id="c1", spec=ConfigSpec(annotations=annotations, data=b"x"))


@pytest.mark.parametrize("user", [OPERATOR, SITE_OPERATOR], ids=["unscoped", "scoped"])
@pytest.mark.parametrize("action", ["mount", "remove", "expire"])
def test_operator_reaches_unused_volume_unless_admin_only_service_left_it(user, action: str) -> None:
    state = leave_unused_volume(is_admin_only=False)
    PermissionCheck(user, state).check_change(*build_change(action, state))
    state = leave_unused_volume(is_admin_only=True)
    with pytest.raises(PermissionDenied, match="volume site_files has data that only admins can use"):
        PermissionCheck(user, state).check_change(*build_change(action, state))


@pytest.mark.parametrize("known", [{"volumes": ()}, {"at": 2.0}], ids=["adds volume", "expires earlier"])
def test_operator_cannot_change_expiry_to_remove_volume_of_admin_only_service(known: dict[str, Any]) -> None:
    state = leave_unused_volume(is_admin_only=True)
    _, new = build_change("expire", state)
    annotations = replace(new.spec.annotations, labels=replace(parse_expiry_record(new), **known).labels)
    with pytest.raises(PermissionDenied, match="only admins can use"):
        PermissionCheck(OPERATOR, state).check_change(
            replace(new, spec=replace(new.spec, annotations=annotations)), new
        )


@pytest.mark.parametrize(("owner", "other"), [("site", "site_old"), ("site_old", "site")])
@pytest.mark.parametrize("action", ["mount", "mount by template", "remove", "expire"])
def test_unused_volume_with_prefixes_of_two_stacks_belongs_to_stack_that_mounted_it(owner, other, action) -> None:
    def build_service(stack: str, source: str) -> ServiceSpec:
        annotations = Annotations(name=f"{stack}_web", labels={STACK_LABEL: stack})
        return replace(mounting(source), annotations=annotations, task=replace(mounting(source).task, driver="fake"))

    def check(stack: str) -> None:
        old, new = volume, None
        if action == "expire":
            end = StackEnd(stack=stack, at=1.0, volumes=(get_volume_reference_names(get_volume_key(volume.held))[1],))
            annotations = Annotations(name=expiry_record_name(stack), labels={**end.labels, STACK_LABEL: stack})
            old, new = None, Config(id="c1", spec=ConfigSpec(annotations=annotations, data=b"x"))
        elif action != "remove":
            source = volume.name if action == "mount" else 'site_old_{{"data"}}'
            old, new = None, Service(id="s2", spec=build_service(stack, source))
        PermissionCheck(replace(SITE_OPERATOR, stacks=(stack,)), state).check_change(old, new)

    swarm = MemorySwarm(1)
    swarm.write(create(Extension(id="users", spec=KIND_SPEC)), create(build_account(OPERATOR)))
    swarm.create_service(build_service(owner, "site_old_data"))
    swarm.advance_time(60)
    swarm.remove_service(f"{owner}_web")
    swarm.become_leader()
    swarm.advance_time(60)
    (volume,) = swarm.state.local_volumes.values()
    state = build_state(volume, *swarm.state.resources.values())
    check(owner)
    with pytest.raises(PermissionDenied, match="volume site_old_data may belong to another stack"):
        check(other)


def test_operator_cannot_claim_leftover_archive_through_its_series() -> None:
    """The archive would count as used by that service, so the operator could then mount or remove it."""
    spec = mounting("site_db_archive-0a0a0a0a")
    labels = {**spec.annotations.labels, MEMBER_LABEL: "site_web"}
    service = Service(id="s1", spec=replace(spec, annotations=replace(spec.annotations, labels=labels)))
    PermissionCheck(OPERATOR, build_state()).check_change(None, service)
    state = build_state(replace(COPY, held=replace(COPY.held, name="site_db_archive")))
    with pytest.raises(PermissionDenied, match="volume site_db_archive has data that only admins can use"):
        PermissionCheck(OPERATOR, state).check_change(None, service)
