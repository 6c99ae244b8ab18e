"""Fields and options whose name in a message or in the store differs from the name that users see."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

import swarmbus
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.volumes import VolumeProblem, VolumeProblems
from swarmbus.kit.model.networking.ingress import apply_ingress_options, apply_labels_to_port
from swarmbus.kit.model.status.issues import FINDING_KEYS, ISSUE_KEYS, Issue
from swarmbus.kit.model.syntax.flatten import to_json_value
from swarmbus.kit.wire import codec


def test_response_timeout_has_another_name_only_in_stored_label() -> None:
    labels = {"swarmbus.ingress.80.http-response-timeout": "5s"}
    stored = swarmbus.service_spec("web", image="web", labels=labels).annotations.labels
    assert stored == {"swarmbus.ingress.80.http-answer-timeout": "5s"}
    port = swarmbus.PortConfig(target_port=80)
    assert apply_labels_to_port(port, stored).ingress.http.answer_timeout_s == 5
    with pytest.raises(InvalidArgument, match="http-answer-timeout"):
        apply_labels_to_port(port, labels)
    with pytest.raises(InvalidArgument, match="unknown option"):
        apply_ingress_options(port.ingress, [("http-answer-timeout", "5s")], "--publish")


def test_issue_has_wire_names_in_message_and_attribute_names_in_json() -> None:
    issue = Issue(kind="service", id="a", name="web", severity="bad", text="", last_log_lines="log", remedy="fix")
    message, shown = msgspec.msgpack.decode(codec.encode(issue)), to_json_value(issue)
    assert (message["mend"], message["words"]) == (shown["remedy"], shown["last_log_lines"]) == ("fix", "log")
    assert not {"mend", "words"} & shown.keys()


def test_unknown_field_check_uses_wire_names() -> None:
    reply = VolumeProblems(problems=(VolumeProblem(volume="data", node="n1", what="", remedy="fix"),))
    raw = msgspec.msgpack.decode(codec.encode(reply))
    raw["troubles"][0]["remedy"] = "fix"
    assert list(codec._find_unknown_fields(raw, reply, "")) == [".troubles[0].remedy"]


def test_every_field_is_in_json_of_issue_or_finding() -> None:
    assert {*ISSUE_KEYS, *FINDING_KEYS} == set(Issue.__struct_encode_fields__)


@pytest.mark.parametrize("fields", [{"about": "service web"}, {"kind": "node", "id": "n1", "name": "n1"}])
def test_issue_without_required_field_is_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="an issue needs"):
        Issue(**fields)
    with pytest.raises(InvalidArgument, match="an issue needs"):
        codec.decode(Issue, msgspec.msgpack.encode(fields))
