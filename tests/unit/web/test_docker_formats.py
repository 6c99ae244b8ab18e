"""Tests Docker API formats: filters, timestamps, API versions, errors, and log frames."""

from __future__ import annotations

import json
from math import inf

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    Dependents,
    Details,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmError,
    Unavailable,
    Unimplemented,
)
from swarmbus.kit.messages.logs import LogLine
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.specs import ContainerSpec, DriverConfig, TaskSpec
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s
from swarmbus.spec.json import BadRequest, seconds_to_nanoseconds
from swarmbus.web.core.errors import to_http_error
from swarmbus.web.core.filters import get_bool_filter, matches_any, matches_labels, matches_prefix, parse_filters
from swarmbus.web.core.log_frames import encode_log_line, get_log_details
from swarmbus.web.core.times import ZERO, format_rfc3339, parse_time
from swarmbus.web.core.unsupported_endpoints import unsupported_error
from swarmbus.web.core.versions import split_api_version_prefix


def test_filters_accept_mappings_and_lists() -> None:
    text = json.dumps({"name": {"web": True, "off": False}, "label": ["a", "b=1"]})
    wanted = parse_filters(text, ("name", "label"))
    assert wanted == {"name": ("web",), "label": ("a", "b=1")}
    assert matches_prefix(wanted, "name", "webhook")
    assert not matches_any(wanted, "name", "webhook")
    assert matches_labels(wanted, "label", {"a": "x", "b": "1"})
    assert not matches_labels(wanted, "label", {"a": "x", "b": "2"})
    assert matches_any(wanted, "id", "anything")
    assert get_bool_filter(parse_filters('{"up": ["true"]}', ("up",)), "up") is True


@pytest.mark.parametrize("text", ['{"colour": ["red"]}', "[]", "{", '{"name": "web"}', '{"name": [1]}'])
def test_invalid_filters_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid filter"):
        parse_filters(text, ("name",))


def test_timestamps_round_trip() -> None:
    assert format_rfc3339(1_700_000_000.25) == "2023-11-14T22:13:20.250000000Z"
    assert format_rfc3339(0) == ZERO
    assert parse_time("2023-11-14T22:13:20.250000000Z", "since") == 1_700_000_000.25
    assert parse_time("1700000000.5", "since") == 1_700_000_000.5
    assert parse_time("", "since") == 0
    with pytest.raises(InvalidArgument):
        parse_time("yesterday", "since")


def test_huge_duration_fits_in_int64_nanoseconds() -> None:
    for seconds in (parse_duration_s("9999999999h", "delay"), 1e12, inf):
        assert seconds_to_nanoseconds(seconds) < 2**63
    longest = parse_duration_s("9999999999h", "delay")
    assert seconds_to_nanoseconds(longest) == longest * 1e9, "the longest duration must round-trip"


def test_api_version_is_parsed_from_path() -> None:
    assert split_api_version_prefix("/v1.44/services/web") == ((1, 44), "/services/web")
    assert split_api_version_prefix("/services")[1] == "/services"
    with pytest.raises(InvalidArgument, match="too new"):
        split_api_version_prefix("/v1.99/info")
    with pytest.raises(InvalidArgument, match="too old"):
        split_api_version_prefix("/v1.23/info")


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (NotFound("service web not found"), 404, "service web not found"),
        (BadRequest("invalid filter 'x'"), 400, "invalid filter 'x'"),
        (AlreadyExists("taken"), 409, "rpc error: code = AlreadyExists desc = taken"),
        (Conflict("whatever"), 500, "rpc error: code = Unknown desc = update out of sequence"),
        (
            InvalidArgument("port 80/tcp is already published by service 'a', which has it"),
            400,
            "rpc error: code = InvalidArgument desc = port '80' is already in use by service 'a', which has it",
        ),
        (
            FailedPrecondition(
                "network 'n' is used by: a, b",
                Details(dependents=Dependents(target_type="network", target="n", noun="services", names="a, b")),
            ),
            400,
            "rpc error: code = FailedPrecondition desc = network n is in use by service a, b",
        ),
        (FailedPrecondition("no"), 400, "rpc error: code = FailedPrecondition desc = no"),
        (Unavailable("no leader"), 503, "no leader"),
        (Unimplemented("not here"), 501, "not here"),
    ],
)
def test_errors_map_to_docker_status_codes(error: SwarmError, status: int, text: str) -> None:
    assert to_http_error(error) == (status, text)


def test_log_line_is_encoded_as_docker_frame() -> None:
    line = LogLine(
        task_id=TaskId("t"),
        node_id=NodeId("n"),
        service_id=ServiceId("s"),
        timestamp=1_700_000_000.0,
        stream=LogStream.STDERR,
        data=b"hi",
    )
    assert encode_log_line(line, timestamps=False, details=None, tty=False) == b"\x02\x00\x00\x00\x00\x00\x00\x03hi\n"
    assert encode_log_line(line, timestamps=True, details={}, tty=True) == (
        b"2023-11-14T22:13:20.000000000Z com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t"
        b" hi\r\n"
    ), "TTY lines must end with CRLF"
    partial_line = replace(line, data=b"h", unfinished=True)
    assert encode_log_line(partial_line, timestamps=False, details=None, tty=False).endswith(b"h"), (
        "a partial line must not end with a newline"
    )


def test_log_details_follow_log_driver_options() -> None:
    container = ContainerSpec(env=("A=1", "B=2"), labels={"tier": "a b", "other": "x"})
    driver = DriverConfig(name="json-file", options={"env": "A,C", "labels": "tier"})
    assert get_log_details(TaskSpec(container=container, log_driver=driver)) == {"A": "1", "tier": "a b"}


def test_unsupported_docker_endpoint_has_explanation() -> None:
    assert "container engine" in str(unsupported_error("GET", "/containers/json"))
    assert unsupported_error("GET", "/coffee") is None
