"""Tests the validation of lease labels, and the format of the task socket's lines."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads import leases
from tests.support.components.user_requests import build_spec
from tests.support.inputs.stored_leases import with_lease


@pytest.mark.parametrize("duration", ["2s", "10", "1m30s", "5m"])
def test_lease_duration_in_range_is_valid(duration: str) -> None:
    assert not find_service_errors(with_lease(build_spec("db"), duration))


@pytest.mark.parametrize("duration", ["", "0", "1999ms", "5m1s", "-3s", "nan", "true"])
def test_invalid_lease_duration_is_rejected(duration: str) -> None:
    (problem,) = find_service_errors(with_lease(build_spec("db"), duration))
    assert problem.reason == "must be a duration from 2s to 5m"


def test_misplaced_lease_labels_are_rejected() -> None:
    on_service = replace(build_spec("db"), annotations=Annotations(name="db", labels={leases.LEASE_LABEL: "10s"}))
    only_scope = build_spec("db", labels={leases.LEASE_SCOPE_LABEL: "one"})
    specs = (on_service, only_scope, with_lease(build_spec("db"), scope="x" * 129))
    reasons = [problem.reason for spec in specs for problem in find_service_errors(spec)]
    assert reasons == ["must be a container label", "needs a lease", "must have at most 128 characters"]


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"[]",
        b'{"action": "steal"}',
        b'{"note": "\xff"}',
        b'{"note": "\\ud800"}',
        b'{"timeout_s": 0}',
        b'{"timeout_s": 61}',
        b'{"record_version": -1}',
        pytest.param(b'{"other": ' + b"[" * 100_000, id="deep"),
        pytest.param(json.dumps({"note": "é" * (leases.NOTE_BYTES_MAX // 2 + 1)}).encode(), id="note"),
        pytest.param(json.dumps({"record": "x" * (leases.RECORD_BYTES_MAX + 1)}).encode(), id="record"),
        pytest.param(json.dumps({"record": "\x01" * (leases.RECORD_BYTES_MAX // 5)}).encode(), id="escapes"),
    ],
)
def test_invalid_lease_request_is_rejected(line: bytes) -> None:
    with pytest.raises(InvalidArgument):
        leases.decode_lease_request(line)


def test_lease_reply_has_every_field() -> None:
    reply = json.loads(leases.encode_lease_reply(leases.LeaseReply(tasks=(leases.LeaseTask(task_id="t"),))))
    assert tuple(reply) == leases.LeaseReply.__struct_fields__
    assert reply["tasks"] == [{"task_id": "t", "slot": 0, "is_stopping": False, "note": None}]
