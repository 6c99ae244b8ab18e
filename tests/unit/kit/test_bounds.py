"""Tests that messages from other nodes are clamped to limits: sizes, numbers, times, and ports."""

from __future__ import annotations

import math
import random

import pytest

from swarmbus.kit.bus.api import Context, LocalAddress
from swarmbus.kit.bus.input_limits import InputLimitingMethodTable
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.input_limits import (
    AHEAD_MAX_S,
    ITEMS_MAX,
    NUMBER_MAX,
    RECORD_BYTES_MAX,
    TEXT_MAX,
    clamp_message,
    truncate_to_size_limit,
)
from swarmbus.kit.messages.method import Owner
from swarmbus.kit.messages.session import SessionRequest, StatusUpdate, UpdateTaskStatus
from swarmbus.kit.model.ids import SessionId, TaskId
from swarmbus.kit.model.objects import EngineDescription, NodeDescription, PortStatus, TaskStatus
from swarmbus.kit.model.specs import Resources
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.wire.codec import decode, encode
from tests.support.components.buses import ECHO, SECRET, Word
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.inputs.odd_messages import NON_MANAGER_METHODS, MessageGenerator
from tests.support.running import run_async

NOW = 1_800_000_000.0


def received(status: TaskStatus) -> TaskStatus:
    """Return a status as the dispatcher receives it."""
    report = UpdateTaskStatus(session_id=SessionId("s"), updates=(StatusUpdate(task_id=TaskId("t"), status=status),))
    return clamp_message(report, NOW).updates[0].status


def test_task_status_within_size_limits_is_left_unchanged() -> None:
    status = TaskStatus(state=TaskState.RUNNING, timestamp=NOW - 9e6, message="went\nwell", exit_code=-9)
    assert received(status) is status
    assert truncate_to_size_limit(status) is status


@pytest.mark.parametrize("invalid_time", [math.nan, math.inf, -math.inf, -1.0, 1e300, NOW + AHEAD_MAX_S + 1])
def test_invalid_or_far_future_status_timestamp_is_replaced_with_current_time(invalid_time: float) -> None:
    assert received(TaskStatus(timestamp=invalid_time)).timestamp == NOW


def test_status_timestamp_two_hours_in_future_is_accepted() -> None:
    assert received(TaskStatus(timestamp=NOW + 7200)).timestamp == NOW + 7200


@pytest.mark.parametrize(("reported", "port"), [(80, 80), (65_535, 65_535), (65_536, 0), (-1, 0), (1 << 40, 0)])
def test_invalid_port_in_task_status_is_replaced_with_zero(reported: int, port: int) -> None:
    (status,) = received(TaskStatus(ports=(PortStatus(target_port=80, port=reported),))).ports
    assert (status.target_port, status.port) == (80, port)


def test_text_is_truncated_and_stripped_of_control_characters() -> None:
    status = received(TaskStatus(message="a\x1b[2J\0b\n", error="é" * 9999))
    assert (status.message, status.error) == ("a[2Jb\n", "é" * TEXT_MAX)


def test_message_with_too_many_items_is_rejected() -> None:
    labels = tuple("x" for _ in range(ITEMS_MAX // 2 + 1))
    with pytest.raises(InvalidArgument, match="across several requests"):
        clamp_message(SessionRequest(description=NodeDescription(drivers=labels, unenforced=labels)), NOW)


def test_resource_amounts_are_clamped() -> None:
    description = NodeDescription(resources=Resources(nano_cpus=(1 << 64) - 1, memory_bytes=-(1 << 63)))
    resources = clamp_message(SessionRequest(description=description), NOW).description.resources
    assert (resources.nano_cpus, resources.memory_bytes) == (NUMBER_MAX, -NUMBER_MAX)


def test_oversized_node_description_is_shrunk_by_truncating_strings_before_lists() -> None:
    labels = {f"label-{number}": "x" * 100 for number in range(50)}
    engine = EngineDescription(labels=labels, version="v" * 100_000)
    small = truncate_to_size_limit(NodeDescription(hostname="host", engine=engine))
    assert (small.hostname, small.engine.labels) == ("host", labels)
    many = truncate_to_size_limit(NodeDescription(hostname="host", drivers=tuple(map(str, range(100_000)))))
    assert (many.hostname, many.drivers[:2]) == ("host", ("0", "1"))


def test_every_message_from_node_can_be_truncated_to_fit_store_record() -> None:
    generator = MessageGenerator(random.Random(1))
    for method in NON_MANAGER_METHODS:
        for number in range(20):
            try:
                message = decode(method.request, encode(generator.generate(method.request, is_large=number == 0)))
            except InvalidArgument:
                continue  # rejected by the message's own validation
            fit = clamp_message(message, NOW)
            assert clamp_message(fit, NOW) == fit, "clamping must be idempotent"
            assert decode(method.request, encode(fit)) == fit, "no number may become NaN"
            assert len(encode(truncate_to_size_limit(fit))) <= RECORD_BYTES_MAX, method.name


def test_ca_requests_cannot_overfill_node_record() -> None:
    generator = MessageGenerator(random.Random(1))
    for method in NON_MANAGER_METHODS:
        for _ in range(20 if method.owner is Owner.CA else 0):
            try:
                message = decode(method.request, encode(generator.generate(method.request, is_large=True)))
            except InvalidArgument:
                continue
            assert len(encode(clamp_message(message, NOW))) <= 3 * RECORD_BYTES_MAX, method.name


def test_rpc_server_truncates_requests_from_workers_but_not_requests_only_managers_can_send() -> None:
    received_texts: list[str] = []

    async def handle(context: Context, request: Word) -> Word:
        received_texts.append(request.text)
        return request

    async def check() -> None:
        network = MemoryNetwork()
        server, caller = MemoryBus(network), MemoryBus(network)
        table = InputLimitingMethodTable(ManualClock())
        table.on_call(ECHO, handle)
        table.on_call(SECRET, handle)
        await server.listen_local("/door", table)
        connection = await caller.dial(LocalAddress(path="/door"))
        for method in (ECHO, SECRET):
            await connection.call(method, Word(text="\a" + "x" * TEXT_MAX))
        await caller.close()
        await server.close()

    run_async(check())
    assert received_texts == ["x" * (TEXT_MAX - 1), "\a" + "x" * TEXT_MAX]
