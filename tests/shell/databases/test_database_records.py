"""Tests who can change a database's record and its services, and the conversion of the labels of version 0.5.0."""

from __future__ import annotations

from functools import partial
from itertools import count
from math import inf
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.control.quotas import check_write_within_quota, set_quota
from swarmbus.dispatcher.core.control.services import remove_service
from swarmbus.dispatcher.core.orchestrator.stack_expiry import StackExpiryLoop
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.features.databases.core import definitions, stored
from swarmbus.features.databases.core.admission import DatabaseUpdate, list_visible_records
from swarmbus.features.databases.messages import UpdateDatabaseRequest
from swarmbus.features.databases.objects import DATABASES_KIND, DEFINITION_LABEL
from swarmbus.features.databases.records import ArchiveOrigin, EmptyOrigin, Runtime, Term, UpgradeOrigin
from swarmbus.features.databases.workflows import lifecycle, promote, runtimes
from swarmbus.features.databases.workflows.records import update_record
from swarmbus.kit.errors import Conflict, FailedPrecondition, PermissionDenied, SwarmError
from swarmbus.kit.messages.control import RemoveServiceRequest
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.ownership import OWNER_LABEL, get_owner_id
from swarmbus.kit.model.quotas import Quota, QuotaLimits
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.spec_edits import add_labels, replace_container, replace_labels, replace_ports
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.migrations.steps import STEPS
from swarmbus.operations.scaling import with_forced_update
from tests.shell.databases.test_database_guards import (
    COPY,
    PROD,
    PROMOTE,
    REMOTE,
    SHOP,
    build_cluster,
    define,
    make_preview,
    to_step,
)
from tests.shell.databases.test_database_operations import CASES, IMAGE, Case, Cluster, upgrade_prod
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.support.components.user_requests import build_spec

OWN = define("shop_own", is_confined=True)
OPERATOR = User(name="olga", role=UserRole.OPERATOR, public_key=b"", ends_at=inf, stacks=("shop",))


def list_running(cluster: Cluster) -> set[str]:
    return {task.id for task in cluster.state.tasks.values() if task.status.state is TaskState.RUNNING}


def finish_migration(cluster: Cluster) -> None:
    cluster.write(build_update_op(replace(cluster.state.cluster, migrated=len(STEPS))))


def plan(cluster: Cluster, user: User | None, database, **fields):
    base = cluster.databases.get(database.name)
    request = UpdateDatabaseRequest(**{"database": database, "base": base, **fields})
    return DatabaseUpdate(cluster.state, request, user, cluster.now).plan("server", "archiver", None)


def restore(old: Cluster, new: Cluster, is_wanted=lambda obj: True) -> None:
    """Restore each group of objects in a transaction of its own."""
    for group in objects_to_back_up(old.state, old.state.take_snapshot()):
        for part in split_into_batches([group] if is_wanted(group[-1]) else ()):
            if ops := plan_backup_restore(new.state, part, at=old.now, has_local_volumes=True)[0].ops:
                assert new.write(*ops).conflict is None
            new.settle()


# -- owned services


def release(spec):
    return replace_labels(
        spec, {k: v for k, v in spec.annotations.labels.items() if k not in {RETAINED_LABEL, OWNER_LABEL}}
    )


EDITS = {
    "scale": lambda services, name: services.scale(name, 0),
    "variable": lambda services, name: services.update(name, partial(replace_container, env=("A=b",))),
    "labels": lambda services, name: services.update(name, release),
    "rollback": lambda services, name: services.rollback(name),
    "removal": lambda services, name: services.remove(name),
}


@pytest.mark.parametrize("name", ["prod", "prod-archiver"])
@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_direct_edit_is_rejected_and_names_db_command(name: str, edit) -> None:
    cluster = build_cluster(PROD, "update prod --memory 1g")
    before = cluster.service(name)
    with pytest.raises(FailedPrecondition, match=r"swarmctl db |retained"):
        cluster.run(lambda context: edit(context.client.services, name))
    assert cluster.service(name) == before


def test_server_can_be_restarted_and_later_change_does_not_restart_it_again() -> None:
    cluster = build_cluster(PROD)
    first = list_running(cluster)
    cluster.run(lambda context: context.client.services.update("prod", with_forced_update))
    second = list_running(cluster)
    cluster.run(to_step("update prod --public"))
    assert (len(first - second), list_running(cluster)) == (1, second)


@pytest.mark.parametrize("label", [OWNER_LABEL, DEFINITION_LABEL])
def test_no_request_makes_service_part_of_database(label: str) -> None:
    cluster = build_cluster(PROD)
    spec = add_labels(build_spec("web"), {label: get_owner_id(cluster.service("prod").spec)})
    with pytest.raises(FailedPrecondition, match="only the cluster writes it"):
        cluster.run(lambda context: context.client.services.create(spec))


def test_record_is_neither_written_nor_removed_as_resource() -> None:
    cluster = build_cluster(PROD)
    spec = ResourceSpec(annotations=Annotations(name="forged"), kind=DATABASES_KIND)
    for write in (lambda x: x.create(spec), lambda x: x.remove(get_owner_id(cluster.service("prod").spec))):
        with pytest.raises(FailedPrecondition, match="only the leader can change a database"):
            cluster.run(lambda context, write=write: write(context.client.resources))


def test_record_expires_with_preview() -> None:
    cluster = build_cluster(make_preview, define("shop_db", is_preview=True))
    cluster.planning.loop(StackExpiryLoop).record_node_clock_offset("n1", 0.0)
    cluster.now = 2e9
    cluster.advance_time(600)
    assert not cluster.state.services
    assert not any(map(stored.RECORDS.get_key, cluster.state.resources.values()))


# -- admission


@pytest.mark.parametrize(
    ("database", "fields", "reason"),
    [
        (replace(OWN, is_confined=False), {}, "host access|confined"),
        (replace(OWN, remote_backup=REMOTE), {}, "only admins can choose"),
        (replace(OWN, instance=SHOP.instance, is_stopped=True), {}, "only admins can change"),
        (replace(OWN, instance=PROD.instance, is_stopped=True), {}, "volume"),
        (replace(OWN, instance=replace(OWN.instance, archive_volume=SHOP.instance.archive_volume)), {}, "instance"),
        (replace(OWN, port=PROD.port), {}, "port"),
        (replace(OWN, extensions=("{{.Node.ID}}",)), {}, "extensions"),
        (replace(OWN, settings={"work_mem": "1\nMB"}), {}, "settings"),
        (OWN, {"lost_services": (Service(id="chosen", spec=build_spec("shop_own")),)}, "only admins can recover"),
        (replace(SHOP, history_days=1), {}, "keeps the data of shop_db"),
        (replace(PROD, is_stopped=True), {}, "not in one of your stacks"),
        (
            replace(OWN, instance=definitions.build_instance("shop_own", OWN.engine, 17, "1b1b1b1b")),
            {"origin": ArchiveOrigin(archive_volume=PROD.instance.archive_volume)},
            "volume",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_operator_gains_nothing_through_record(database, fields, reason: str) -> None:
    cluster = build_cluster(PROD, SHOP, replace(OWN, is_stopped=True))
    assert plan(cluster, OPERATOR, replace(OWN, history_days=1)).ops
    with pytest.raises(SwarmError, match=reason):
        plan(cluster, OPERATOR, database, **fields)


def test_operator_reads_archive_of_admin_only_through_restore_in_same_stack() -> None:
    cluster = build_cluster(SHOP, replace(OWN, is_stopped=True))
    copy = replace(OWN, instance=definitions.build_instance("shop_own", OWN.engine, 17, "1b1b1b1b"), is_stopped=True)
    with pytest.raises(PermissionDenied, match="only admins can change"):
        plan(cluster, OPERATOR, copy, origin=UpgradeOrigin(data_volume=SHOP.instance.data_volume, major_version=16))
    with patch("swarmbus.dispatcher.core.permissions.check.find_image_denial", return_value=""):  # No image is stored.
        origin = ArchiveOrigin(archive_volume=SHOP.instance.archive_volume)
        cluster.write(*plan(cluster, OPERATOR, copy, origin=origin).ops)
        assert plan(cluster, None, replace(SHOP, is_stopped=True)).ops
        spec = cluster.service(OWN.name).spec
        cluster.write(*plan(cluster, OPERATOR, cluster.databases[OWN.name], starts_removal=True).ops)
        for name in (f"{OWN.name}-archiver", OWN.name):
            request = RemoveServiceRequest(service_id=cluster.service(name).id)
            check = PermissionCheck(OPERATOR, cluster.state)
            cluster.write(*check.evaluate(partial(remove_service, cluster.state, request), request).ops)
        with pytest.raises(PermissionDenied, match="only admins can change"):
            PermissionCheck(OPERATOR, cluster.state).check_change(None, Service(id="reader", spec=release(spec)))
    assert cluster.databases.keys() == {SHOP.name}


def test_operator_cannot_store_image_that_only_later_spec_uses() -> None:
    own = define("shop_own", is_confined=True, is_stopped=True)
    own = replace(own, instance=replace(own.instance, archive_volume=""))
    cluster = build_cluster(partial(lifecycle.ensure_secrets_and_network, database=own))
    runtime = Runtime(image=IMAGE.replace("swarmbus-runtimes", "blog"), upgrade_image=IMAGE)
    origin = UpgradeOrigin(data_volume="shop_old-0c0c0c0c_data", major_version=16)
    checked = []
    with patch.object(
        PermissionCheck, "check_change", lambda _self, _old, new: checked.append(new.spec.task.container.image)
    ):
        plan(cluster, OPERATOR, own, runtime=runtime, origin=origin)
    assert set(checked) == {runtime.image, runtime.upgrade_image}


def test_change_without_runtime_leaves_no_constraint_of_leader() -> None:
    cluster = build_cluster(replace(PROD, is_stopped=True), nodes=2)
    for change in ({"locale": "en-US"}, {"is_stopped": False}):
        cluster.run(lambda context, change=change: update_record(context.client, "prod", partial(replace, **change)))
    assert cluster.describe() == {"prod": "prod x1"}
    assert not cluster.service("prod-archiver").spec.task.placement.constraints


def test_restore_replaces_record_that_interrupted_restore_has_left() -> None:
    old, new = build_cluster(PROD, COPY), Cluster()
    restore(old, new, lambda obj: not isinstance(obj, Service))
    old.run(to_step(PROMOTE))
    restore(old, new)
    assert new.databases["prod"] == old.databases["prod"]


def test_request_sets_neither_terms_nor_second_origin() -> None:
    cluster = build_cluster(PROD)
    forged = replace(PROD, terms=(Term(volume="other_archive"), Term(volume=PROD.instance.archive_volume, since=5)))
    assert not plan(cluster, None, forged, origin=EmptyOrigin()).ops


def test_request_conflicts_with_other_definition_and_with_running_data() -> None:
    cluster = build_cluster(PROD)
    with pytest.raises(Conflict, match="being changed"):
        plan(cluster, None, PROD, base=replace(PROD, is_public=True))
    with pytest.raises(Conflict, match="has started"):
        plan(cluster, None, replace(PROD, instance=definitions.build_instance("prod", PROD.engine, 17, "1b1b1b1b")))


def test_server_and_archiver_count_toward_quota_together() -> None:
    cluster = build_cluster(partial(lifecycle.ensure_secrets_and_network, database=SHOP))
    cluster.write(*set_quota(cluster.state, Quota(stack="shop", limits=QuotaLimits(services=1))).ops)
    result = plan(cluster, None, SHOP, runtime=Runtime(image=""))
    with pytest.raises(FailedPrecondition, match="quota exceeded"):
        check_write_within_quota(cluster.state, result, None)


def test_users_list_own_stacks_and_viewer_sees_no_destination() -> None:
    cluster = build_cluster(PROD, replace(SHOP, remote_backup=REMOTE))
    viewer = replace(OPERATOR, role=UserRole.VIEWER)
    assert [record.spec.remote_backup for record in list_visible_records(cluster.state, "", OPERATOR)] == [REMOTE]
    assert REMOTE.to not in repr(list_visible_records(cluster.state, "", viewer))
    assert not list_visible_records(cluster.state, "prod", OPERATOR)


def test_archiver_stops_only_after_server_has_exited() -> None:
    cluster = build_cluster(PROD)
    cluster.responsive_nodes.clear()
    cluster.write(*plan(cluster, None, replace(PROD, is_stopped=True)).ops)
    cluster.advance_time(5)
    assert [cluster.service(name).spec.mode.replicas for name in ("prod", "prod-archiver")] == [0, 1]
    cluster.responsive_nodes.add("n1")
    cluster.advance_time(5)
    assert cluster.describe() == {"prod": "prod x0"}


# -- the labels of 0.5.0


def build_labeled_cluster(*steps, nodes: int = 1) -> Cluster:
    cluster = Cluster(nodes=nodes, may_return=True)
    cluster.run(*map(to_step, steps))
    assert all(DEFINITION_LABEL in cluster.service(name).spec.annotations.labels for name in cluster.databases)
    assert not any(get_owner_id(service.spec) for service in cluster.state.services.values())
    return cluster


def edit_server(cluster: Cluster, change) -> None:
    """Change the server as `service update` of 0.5.0 could."""
    cluster.run(lambda context: context.client.services.update("prod", change))


def test_conversion_restarts_no_task_and_changes_no_volume() -> None:
    cluster = build_labeled_cluster(*CASES["upgrade"].setup, "update prod --history 30d --public", nodes=3)
    edit_server(cluster, lambda spec: replace_container(spec, env=(*spec.task.container.env, "A=b")))
    before = (cluster.databases, list_running(cluster), dict(cluster.state.local_volumes))
    finish_migration(cluster)
    cluster.advance_time(60)
    after = (cluster.databases, list_running(cluster), dict(cluster.state.local_volumes))
    assert (after, cluster.describe()) == (before, {"prod": "prod x3"})
    assert cluster.service("prod").spec.task.container.env[-1] == "A=b"
    for spec in (*(service.spec for service in cluster.state.services.values()), *cluster.state.templates.values()):
        assert DEFINITION_LABEL not in spec.annotations.labels
    cluster.run(lambda context: update_record(context.client, "prod", partial(replace, locale="en-US")))
    assert list_running(cluster) == before[1]


def test_definition_that_differs_from_its_service_is_converted_only_once_it_matches() -> None:
    cluster = build_labeled_cluster(PROD)
    ports = cluster.service("prod").spec.endpoint.ports
    edit_server(cluster, partial(replace_ports, ports=()))
    finish_migration(cluster)
    with pytest.raises(FailedPrecondition, match="swarmctl why prod"):
        cluster.run(to_step("stop prod"))
    edit_server(cluster, partial(replace_ports, ports=ports))
    assert cluster.describe() == {"prod": "prod x1"}


def test_restriction_of_port_lasts_until_database_becomes_private() -> None:
    def restrict(spec):
        return replace_ports(
            spec, (replace(x, ingress=replace(x.ingress, allow=("10.0.0.0/8",))) for x in spec.endpoint.ports)
        )

    cluster = build_labeled_cluster(PROD)
    edit_server(cluster, restrict)
    finish_migration(cluster)
    seen = []
    for flags in ("--public", "--memory 1g", "--public=false"):
        cluster.run(to_step(f"update prod {flags}"))
        (port,) = cluster.service("prod").spec.endpoint.ports
        seen.append((bool(port.ingress.allow), bool(port.ingress.addresses)))
    assert seen == [(True, False), (True, False), (False, True)]


def test_backup_with_labels_is_restored_as_record() -> None:
    old, new = build_labeled_cluster(PROD), Cluster()
    restore(old, new, lambda obj: obj.id != old.service("prod-archiver").id)
    restore(old, new)
    assert new.databases == old.databases
    assert all(get_owner_id(service.spec) for service in new.state.services.values())


def test_server_drops_previous_version_after_upgrade_while_labels_store_it() -> None:
    cluster = build_labeled_cluster(*CASES["stop"].setup)
    images = set()

    def name_image(_context, choices, _stack) -> str:
        return IMAGE.replace(":1@", f":{len(choices)}@")

    def record_image(_events) -> None:
        if (copy := cluster.state.find_service_by_name("prod-v18")) and not definitions.find_source_mount(copy.spec):
            images.add(copy.spec.task.container.image)

    with patch.object(runtimes, "_upload_runtimes", AsyncMock(side_effect=name_image)):
        with patch.object(promote, "switch_instance", side_effect=InterruptedError), pytest.raises(InterruptedError):
            cluster.crash(upgrade_prod, 0)
        cluster.on_events.append(record_image)
        cluster.run(lambda context: lifecycle.wait_until_ready(context, cluster.databases["prod-v18"]))
    assert images == {IMAGE}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_operation_finishes_when_labels_are_converted_at_any_write(case: Case) -> None:
    original = build_labeled_cluster(*case.setup, nodes=case.nodes)
    for at_write in count(1):
        cluster, writes = Cluster(original, may_return=True), count(1)
        write = cluster.write

        def write_and_convert(*ops, cluster=cluster, write=write, writes=writes, at_write=at_write):
            result = write(*ops)
            if any(op.table == "service" for op in ops) and next(writes) == at_write:
                finish_migration(cluster)
            return result

        cluster.write = write_and_convert
        assert cluster.crash(case.command, 0).error is None, at_write
        assert cluster.describe() == case.finished, at_write
        if not cluster.state.cluster.migrated:
            break
    assert at_write > 1
