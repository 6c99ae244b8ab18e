"""Tests that sensitive values are redacted for viewers and operators, wherever they appear in a response."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from swarmbus.features.alerts.records import Alert, AlertFormat, decode_alert, encode_alert_resource
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import ClusterReply, Filters, ObjectEvent, ObjectEvents, ServiceList, TaskList
from swarmbus.kit.messages.diagnosis import HistoryReply
from swarmbus.kit.messages.logs import LogBatch
from swarmbus.kit.messages.redaction import (
    check_viewer_filters,
    may_have_fingerprints,
    needs_no_redaction,
    redact_for_role,
    without_system_fingerprints,
)
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.ids import ClusterId, ConfigId, ResourceId, SecretId, ServiceId
from swarmbus.kit.model.objects import Cluster, Config, JoinTokens, Object, Resource, RootCa, Secret, Service
from swarmbus.kit.model.security.registry_logins import without_login
from swarmbus.kit.model.security.secret_fingerprints import FINGERPRINT, REJECTED_FINGERPRINT_LABEL
from swarmbus.kit.model.security.users import User, UserRole, decode_user, encode_user_resource
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    HealthCheck,
    Mount,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.state.tables import TABLE_OF, encode_object

SENSITIVE = "hunter2"
NAME = Annotations(name="web", labels={"team": "shop"})
CONTAINER = ContainerSpec(
    image="nginx",
    command=("server", f"--password={SENSITIVE}"),
    args=(SENSITIVE,),
    env=(f"PASSWORD={SENSITIVE}",),
    registry_auth=SENSITIVE,
    health_check=HealthCheck(test=("CMD-SHELL", SENSITIVE)),
    mounts=(Mount(target="/x", volume_driver_options={"password": SENSITIVE}),),
)
TASK = TaskSpec(
    container=CONTAINER,
    driver_options={"key": SENSITIVE},
    log_driver=DriverConfig(name="x", options={"token": SENSITIVE}),
)
SPEC = ServiceSpec(annotations=NAME, task=TASK)
SERVICE = Service(id=ServiceId("s1"), spec=SPEC, previous_spec=SPEC)
CLUSTER = Cluster(id=ClusterId("c1"), root_ca=RootCa(join_tokens=JoinTokens(worker="SWMTKN-w", manager="SWMTKN-m")))
CONFIG = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=NAME, data=SENSITIVE.encode()))
MARKED = Annotations(name="web", labels={"team": "shop", FINGERPRINT: SENSITIVE})
SECRET = Secret(id=SecretId("x1"), spec=SecretSpec(annotations=MARKED))
RESOURCE = Resource(id=ResourceId("r1"), spec=ResourceSpec(annotations=NAME, kind="thing", payload=SENSITIVE.encode()))


def history_of(obj: Object, cause: str = f"exec: runs mysql -p{SENSITIVE}") -> HistoryReply:
    data = encode_object(obj)
    event = ObjectEvent(action="update", table=TABLE_OF[type(obj)], object=data, old=data)
    return HistoryReply(steps=(ObjectEvents(version=1, events=(event,), cause=cause),))


@pytest.mark.parametrize("obj", [SERVICE, CONFIG, SECRET, RESOURCE], ids=lambda obj: type(obj).__name__)
def test_viewer_role_sees_object_names_but_not_sensitive_values(obj: Any) -> None:
    responses = [history_of(obj)] + ([ServiceList(services=(obj,))] if obj is SERVICE else [])
    for response in responses:
        assert SENSITIVE.encode() in msgspec.msgpack.encode(response)
        redacted = msgspec.msgpack.encode(redact_for_role(UserRole.VIEWER, response))
        assert SENSITIVE.encode() not in redacted
        assert b"shop" in redacted
        assert redact_for_role(UserRole.ADMIN, response) == response
    expected = responses[-1]
    if obj is SERVICE:
        specs = {"spec": without_login(obj.spec), "previous_spec": without_login(obj.previous_spec)}
        expected = ServiceList(services=(msgspec.structs.replace(obj, **specs),))
    assert redact_for_role(UserRole.OPERATOR, responses[-1]) == expected, (
        "operators must see the values that they update, except for the registry login"
    )


@pytest.mark.parametrize("role", [UserRole.VIEWER, UserRole.OPERATOR])
def test_join_tokens_are_visible_only_to_admins(role: UserRole) -> None:
    for response in (ClusterReply(cluster=CLUSTER), history_of(CLUSTER)):
        assert b"SWMTKN" in msgspec.msgpack.encode(response)
        assert b"SWMTKN" not in msgspec.msgpack.encode(redact_for_role(role, response))
        assert redact_for_role(UserRole.ADMIN, response) == response


def test_user_records_are_not_redacted() -> None:
    ana = User(name="ana", role=UserRole.ADMIN, public_key=b"k" * 32, ends_at=1.0)
    resource = Resource(id=ResourceId("r1"), spec=encode_user_resource(ana))
    assert decode_user(redact_for_role(UserRole.VIEWER, resource)) == ana


def test_alert_is_not_redacted_because_its_url_is_stored_in_separate_secret() -> None:
    alert = Alert(name="ops", to="https://example.org/…", format=AlertFormat.JSON)
    resource = Resource(id=ResourceId("r1"), spec=encode_alert_resource(alert))
    assert decode_alert(redact_for_role(UserRole.VIEWER, resource).spec) == alert


def test_response_types_without_sensitive_fields_skip_redaction() -> None:
    assert needs_no_redaction(UserRole.OPERATOR, LogBatch)
    assert needs_no_redaction(UserRole.VIEWER, LogBatch), "task logs must not be redacted"
    assert not needs_no_redaction(UserRole.VIEWER, TaskList)
    for method in METHODS:
        if method.name in MINIMUM_ROLE:
            for role in UserRole:  # the fields of every response type must be resolvable
                needs_no_redaction(role, getattr(method, "reply", None) or method.item)


def test_fingerprint_of_rejected_config_is_hidden_from_viewer_role() -> None:
    config = Config(
        id=ConfigId("c1"),
        spec=ConfigSpec(annotations=Annotations(labels={REJECTED_FINGERPRINT_LABEL: SENSITIVE}), data=b""),
    )
    assert SENSITIVE.encode() not in msgspec.msgpack.encode(redact_for_role(UserRole.VIEWER, history_of(config)))


@pytest.mark.parametrize("label", [FINGERPRINT, REJECTED_FINGERPRINT_LABEL])
@pytest.mark.parametrize(("system", "labels"), [({"smtp"}, {}), ((), {"swarmbus.alert": "ops"})], ids=["name", "label"])
def test_history_of_system_secret_has_no_fingerprint(label: str, system: Any, labels: dict[str, str]) -> None:
    annotations = Annotations(name="SMTP", labels={**labels, label: SENSITIVE})
    reply = history_of(Secret(id="x", spec=SecretSpec(annotations=annotations)), cause="")
    assert may_have_fingerprints(msgspec.msgpack.encode(reply))
    assert SENSITIVE.encode() not in msgspec.msgpack.encode(without_system_fingerprints(reply, system))


@pytest.mark.parametrize("name", ["status-command", "system-task", "database.remote-backup"])
def test_viewer_cannot_read_or_match_label_with_command_or_destination(name: str) -> None:
    labels = {f"swarmbus.{name}": SENSITIVE}
    assert SENSITIVE not in repr(redact_for_role(UserRole.VIEWER, Annotations(labels=labels)))
    for filters in Filters(labels=labels), Filters(node_labels=labels):
        with pytest.raises(InvalidArgument):
            check_viewer_filters(filters)
