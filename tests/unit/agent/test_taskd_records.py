"""Tests for the messages between taskd and its client: records round-trip, and malformed ones are rejected."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmbus.agent.taskd.records import (
    Exit,
    MalformedRecord,
    TaskdVersionInfo,
    TaskInfo,
    TaskResourceUsage,
    TaskSpec,
    User,
    info_from_json,
    info_to_json,
    spec_from_json,
    spec_to_json,
    usage_from_json,
    version_from_json,
)
from swarmbus.agent.taskd.wire import FRAME_BYTES_MAX, FrameDecoder, encode_frame


def test_task_spec_round_trips_through_json() -> None:
    full = TaskSpec(
        "a.b-1",
        ("sh", "-c", "é\n"),
        env=("A=1",),
        directory="/x",
        user=User(1, 2, (3, 4)),
        memory_bytes=5,
        nano_cpus=6,
        pids=7,
        no_new_privileges=True,
        oom_score_adj=-8,
        stop_signal=9,
        log_bytes_max=2048,
        log_files_max=11,
        background=True,
        scratch=("/s",),
        ulimits=("--core=0:0",),
        sandbox=("bwrap", "--"),
        low_ports=True,
        network=("enter", "--"),
        environment="/e",
    )
    assert all(value != TaskSpec._field_defaults.get(name) for name, value in full._asdict().items()), (
        "the test must set every field to a nondefault value"
    )
    for spec in (full, TaskSpec("x", ("true",))):
        assert spec_from_json(json.loads(json.dumps(spec_to_json(spec)))) == spec


def test_task_info_round_trips_through_json() -> None:
    for end in (None, Exit(signal=9, oom=True, at=1.5, message="m"), Exit()):
        info = TaskInfo("t", 1, 2.5, end, 3)
        assert info_from_json(json.loads(json.dumps(info_to_json(info)))) == info


def test_fields_from_newer_taskd_are_ignored() -> None:
    version, usage = TaskdVersionInfo(1, 2, 3, "/t", "cgroup", ("cpu",)), TaskResourceUsage(1.5, 2, 3)
    info = TaskInfo("t", 1, 2.5, Exit(code=0))
    assert version_from_json(version._asdict() | {"news": 1}) == version
    assert usage_from_json(usage._asdict() | {"news": 1}) == usage
    assert info_from_json(info._asdict() | {"news": 1, "exit": {"code": 0, "news": 1}}) == info


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"id": "../x"}, "not a task id"),
        ({"id": ".hidden"}, "not a task id"),
        ({"command": []}, "empty"),
        ({"command": "sh"}, "list of strings"),
        ({"env": [1]}, "list of strings"),
        ({"directory": "x"}, "absolute"),
        ({"command": ["a\0"]}, "NUL"),
        ({"memory_bytes": "1"}, "not a number"),
        ({"log_files_max": 1}, "two files"),
        ({"colour": 1}, "unknown fields: colour"),
    ],
)
def test_invalid_task_spec_is_rejected(change: dict[str, object], reason: str) -> None:
    with pytest.raises(MalformedRecord, match=reason):
        spec_from_json({"id": "t", "command": ["true"], **change})


@given(st.lists(st.dictionaries(st.text(max_size=5), st.integers() | st.text(max_size=20)), max_size=5), st.data())
def test_messages_are_decoded_correctly_wherever_byte_stream_is_split(
    messages: list[dict[str, object]], data: st.DataObject
) -> None:
    stream = b"".join(map(encode_frame, messages))
    cut = data.draw(st.integers(0, len(stream)))
    unpacker = FrameDecoder()
    assert unpacker.feed(stream[:cut]) + unpacker.feed(stream[cut:]) == messages


def test_oversized_frame_is_rejected_before_reading() -> None:
    with pytest.raises(MalformedRecord, match="over the limit"):
        FrameDecoder().feed((FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    with pytest.raises(MalformedRecord, match="over the limit"):
        encode_frame({"x": "y" * FRAME_BYTES_MAX})
