"""Tests that a database's log, archiver, internal passwords, and archive need the same permission as the database."""

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.log_retention import describe_log_source, find_matching_refs
from swarmbus.dispatcher.core.brokers.logs import LogBroker
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.features.databases.core import definitions, specs
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.logs import LogLine, LogOptions, LogSelector, PublishLogs, SubscribeLogs
from swarmbus.kit.model.objects import Service, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import FileTarget, Mount, Replicated, SecretReference
from swarmbus.kit.model.states import LogStream, MountType, TaskState
from swarmbus.kit.state.transaction import Transaction, build_remove_op
from tests.shell.databases.test_database_permissions import CONFINED, INSTANCE, PROD, REFERENCES, Cluster
from tests.support.components.user_requests import OPERATOR, build_spec, build_state, list_objects

VIEWER = replace(OPERATOR, role=UserRole.VIEWER)
PARTS = ("prod", "prod-archiver")


def build_cluster(database):
    cluster = Cluster()
    # The members' password remains from a time when the database had standbys.
    cluster.add_objects(replace(database, instance=replace(INSTANCE, generation="a")), by_admin=True)
    objects = [each for each in list_objects(cluster.state) if each is not cluster.state.cluster]
    parts = (build(database, REFERENCES) for build in (specs.build_server_spec, specs.build_archiver_spec))
    for spec in (*parts, build_spec("web")):
        name, status = spec.annotations.name, TaskStatus(state=TaskState.RUNNING)
        task = Task(id=name, service_id=name, spec_version=1, node_id="n1", status=status)
        objects += (Service(id=name, spec=spec), task)
    return build_state(*objects)


def list_requested_logs(state, user, **selector):
    request = SubscribeLogs(selector=LogSelector(**selector))
    requests = LogBroker().subscribe(state, "s", request, PermissionCheck(user, state).can_read_log)
    return {task for _, each in requests for task in each.task_ids}


@pytest.mark.parametrize(("user", "database"), [(VIEWER, PROD), (VIEWER, CONFINED), (OPERATOR, PROD)])
def test_log_is_hidden_from_users_who_cannot_connect(user, database):
    state = build_cluster(database)
    assert list_requested_logs(state, user, node_ids=("n1",)) == {"web"}
    assert list_requested_logs(state, user, service_ids=(*PARTS, "web")) == {"web"}
    for field in ("service_ids", "task_ids"):
        with pytest.raises(PermissionDenied, match="stored data"):
            list_requested_logs(state, user, **{field: PARTS})


def test_request_log_and_search_for_removed_tasks_omit_hidden_log():
    state, broker = build_cluster(PROD), LogBroker()
    can_read, selector = PermissionCheck(OPERATOR, state).can_read_log, LogSelector(service_ids=("prod", "web"))
    broker.subscribe(state, "r", SubscribeLogs(selector=selector, options=LogOptions(requests=True)), can_read)
    assert broker.list_request_services("r") == ["web"]

    broker.subscribe(state, "s", SubscribeLogs(selector=replace(selector, include_removed=True)), can_read)
    ((node, request),) = broker.search_removed_tasks(state, "s", {"n1"})
    line = LogLine(task_id="t", node_id=node, service_id="prod", timestamp=1.0, stream=LogStream.STDOUT, data=b"row")
    assert request.search.service_ids == ("web",)
    assert not broker.publish(node, PublishLogs(subscription_id=request.subscription_id, lines=(line,)))

    state.apply(Transaction(client="admin", sequence=1, at=0, ops=(build_remove_op(state.services["prod"]),)))
    assert list_requested_logs(state, OPERATOR, node_ids=("n1",)) <= {"web", "prod-archiver"}


def test_operator_reads_log_of_confined_database():
    assert list_requested_logs(build_cluster(CONFINED), OPERATOR, service_ids=PARTS) == set(PARTS)


@pytest.mark.parametrize(("can_read", "expected"), [(None, ("prod",)), (lambda _: True, None)])
def test_only_admins_read_log_of_removed_database(can_read, expected):
    state, broker = build_cluster(PROD), LogBroker()
    spec = state.services["prod"].spec
    version = SpecVersion(id="v", service_id="prod", version=1, annotations=spec.annotations, task=spec.task)
    source = describe_log_source(state.tasks["prod"], version, has_changed_stack=False)
    selector = LogSelector(include_removed=True, removed_refs=("prod",))
    broker.subscribe(state, "s", SubscribeLogs(selector=selector), can_read)
    ((_, request),) = broker.search_removed_tasks(state, "s", {"n1"})
    assert find_matching_refs(request.search, source) == expected


@pytest.mark.parametrize("name", PARTS)
def test_operator_scales_only_parts_of_confined_database(name):
    def scale(database):
        state = build_cluster(database)
        old = state.services[name]
        new = replace(old, spec=replace(old.spec, mode=Replicated(replicas=2)))
        PermissionCheck(OPERATOR, state).check_change(old, new)

    scale(CONFINED)
    with pytest.raises(PermissionDenied, match="keeps the data of prod"):
        scale(PROD)


def test_operator_uses_only_application_password_of_protected_database():
    def create(database, secret="", **container):
        references = (SecretReference(secret_id=secret, secret_name=secret, target=FileTarget(name="a")),)
        service = Service(id="x", spec=build_spec("x", secrets=references if secret else (), **container))
        PermissionCheck(OPERATOR, build_cluster(database)).check_change(None, service)

    create(PROD, definitions.get_app_secret_name("prod"))
    for secret in (definitions.get_archiver_secret_name("prod"), definitions.get_member_secret_name("prod")):
        create(CONFINED, secret)
        with pytest.raises(PermissionDenied, match="is internal to service prod"):
            create(PROD, secret)
    with pytest.raises(PermissionDenied, match="only admins can change"):
        create(PROD, mounts=(Mount(type=MountType.VOLUME, source=INSTANCE.archive_volume, target="/a"),))
