"""The contract of every bus, tested with the same suite over memory, a Unix socket, and CURVE."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from swarmbus.kit.bus.api import Limits, LocalAddress, Meta
from swarmbus.kit.errors import (
    Cancelled,
    DeadlineExceeded,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    SwarmError,
    Unavailable,
    Unimplemented,
)
from swarmbus.kit.wire.codec import decode, encode
from tests.support.components.buses import COUNT, ECHO, FAIL, KINDS, NOTIFY, PROMPT, SLOW, UNKNOWN, Line, Word, line
from tests.support.running import run_async
from tests.support.waiting import eventually, scaled

Check = Callable[[Line], Awaitable[None]]
Run = Callable[..., None]


@pytest.fixture(params=KINDS)
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Run:
    def run_check(check: Check, limits: Limits | None = None) -> None:
        async def main() -> None:
            async with line(request.param, tmp_path, limits) as opened:
                await check(opened)

        run_async(main())

    return run_check


def test_call_returns_handler_reply(run: Run) -> None:
    async def check(on: Line) -> None:
        message = Word(text="hello", number=7, data=b"\x00\xff")
        assert await on.connection.call(ECHO, message) == message

    run(check)


def test_concurrent_calls_get_their_own_replies(run: Run) -> None:
    async def check(on: Line) -> None:
        replies = await asyncio.gather(*(on.connection.call(ECHO, Word(number=n)) for n in range(500)))
        assert [reply.number for reply in replies] == list(range(500))

    run(check)


def test_handler_receives_caller_and_deadline(run: Run) -> None:
    async def check(on: Line) -> None:
        await on.connection.call(ECHO, Word(), timeout_s=3.0, meta=Meta(request_id="r1", cause="c1"))
        (context,) = on.handlers.contexts
        assert context.caller == context.peer
        assert context.peer.process == "tester"
        assert context.peer.addr
        assert context.meta == Meta(request_id="r1", cause="c1")
        assert context.remaining_s == pytest.approx(3.0, abs=0.01)

    run(check)


def test_error_raised_by_handler_reaches_caller_with_same_exception_class(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(NotFound, match="no such word"):
            await on.connection.call(FAIL, Word(text="not-found"))

    run(check)


@pytest.mark.crashes("a secret detail")
def test_unexpected_handler_exception_reveals_only_its_class_name_to_caller(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(Internal) as caught:
            await on.connection.call(FAIL, Word(text="anything"))
        assert caught.value.message == "ValueError"
        assert await on.connection.call(ECHO, Word(number=1)) == Word(number=1)

    run(check)


@pytest.mark.crashes("broken on purpose")
def test_failed_assertion_in_handler_is_reported_to_process_that_runs_server(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(Internal):
            await on.connection.call(FAIL, Word(text="assert"))
        async with asyncio.timeout(scaled(5)):
            assert str(await on.server.failed()) == "broken on purpose"

    run(check)


def test_unknown_method_is_unimplemented(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(Unimplemented, match=r"test\.unknown"):
            await on.connection.call(UNKNOWN, Word())

    run(check)


def test_malformed_body_is_rejected_with_field_path(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(InvalidArgument) as caught:
            await on.connection.call_raw(ECHO.name, b"\x81\xa6number\xa3one", timeout_s=5, meta=None)
        (problem,) = caught.value.problems
        assert problem.path == "Word.number"
        assert "expected `int`" in problem.reason

    run(check)


def test_calling_streaming_method_as_unary_or_vice_versa_is_rejected(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(InvalidArgument, match="wrong kind of method"):
            await on.connection.call_raw(COUNT.name, encode(Word(number=1)), timeout_s=5, meta=None)
        with pytest.raises(InvalidArgument, match="wrong kind of method"):
            async with on.connection.open_raw(ECHO.name, encode(Word())) as items:
                await anext(items)

    run(check)


def test_deadline_ends_call_on_both_sides(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(DeadlineExceeded) as caught:
            await on.connection.call(SLOW, Word(), timeout_s=0.05)
        assert caught.value.details.maybe_executed
        await eventually(lambda: on.handlers.cancelled == 1)

    run(check)


def test_call_with_zero_timeout_is_not_sent(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(DeadlineExceeded) as caught:
            await on.connection.call(SLOW, Word(), timeout_s=0)
        assert not caught.value.details.maybe_executed
        await on.connection.call(ECHO, Word())
        assert on.handlers.slow == 0

    run(check)


def test_canceling_caller_cancels_handler(run: Run) -> None:
    async def check(on: Line) -> None:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(on.connection.call(SLOW, Word()))
            await eventually(lambda: on.handlers.slow == 1)
            task.cancel()
        await eventually(lambda: on.handlers.cancelled == 1)
        assert await on.connection.call(ECHO, Word(number=2)) == Word(number=2)

    run(check)


def test_stream_delivers_all_items_in_order(run: Run) -> None:
    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=3000, data=b"x" * 500)) as items:
            assert [item.number async for item in items] == list(range(3000))
        await eventually(lambda: on.handlers.feeds_closed == 1)

    run(check)


def test_stream_delivers_earlier_items_before_its_error(run: Run) -> None:
    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=3, text="not-found")) as items:
            assert [(await anext(items)).number for _ in range(3)] == [0, 1, 2]
            with pytest.raises(NotFound, match="no more words"):
                await anext(items)

    run(check)


def test_closing_stream_closes_handler_iterator(run: Run) -> None:
    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=1, text="wait")) as items:
            assert (await anext(items)).number == 0
        await eventually(lambda: on.handlers.feeds_closed == 1)

    run(check)


def test_closed_stream_leaves_no_reference_cycles(run: Run) -> None:
    """A process that holds a large state rarely runs the cycle collector."""

    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=1_000_000)) as items:
            await anext(items)
            handlers = [weakref.ref(task) for task in asyncio.all_tasks() if task.get_name() == COUNT.name]
        await eventually(lambda: not any(handler() for handler in handlers))
        assert len(handlers) == 1

    gc.disable()
    try:
        run(check)
    finally:
        gc.enable()


def test_stream_item_larger_than_flow_control_window_is_delivered(run: Run) -> None:
    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=4, data=b"x" * 5000)) as items:
            assert [len(item.data) async for item in items] == [5000] * 4

    run(check, Limits(window_bytes=1000))


def test_stream_producer_pauses_after_one_flow_control_window_when_consumer_is_idle(run: Run) -> None:
    limits = Limits(window_bytes=64 << 10)

    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=100_000, data=b"x" * 1000)) as items:
            await anext(items)
            await eventually(lambda: on.handlers.produced > 50)
            for _ in range(20):
                await on.connection.call(ECHO, Word())
            assert on.handlers.produced <= 64 * 1024 // 1000 + 2
            for _ in range(200):
                await anext(items)
            assert on.handlers.produced >= 200

    run(check, limits)


def test_slow_stream_does_not_block_other_streams(run: Run) -> None:
    async def check(on: Line) -> None:
        async with (
            on.connection.open(COUNT, Word(number=100_000, data=b"x" * 1000)) as stuck,
            on.connection.open(COUNT, Word(number=2000, data=b"y" * 100)) as quick,
        ):
            await anext(stuck)
            assert len([item async for item in quick]) == 2000

    run(check)


def test_concurrent_streams_apply_backpressure_without_disconnecting(run: Run) -> None:
    async def check(on: Line) -> None:
        async def read(number: int) -> int:
            async with on.connection.open(COUNT, Word(number=100, data=b"x" * 5000)) as items:
                return sum([len(item.data) async for item in items])

        assert await asyncio.gather(*map(read, range(60))) == [500_000] * 60
        await on.connection.call(ECHO, Word())

    run(check, Limits(outbox_bytes_max=1 << 20))


def test_one_way_messages_arrive_in_order(run: Run) -> None:
    async def check(on: Line) -> None:
        assert all(on.connection.cast(NOTIFY, Word(number=n)) for n in range(200))
        await eventually(lambda: len(on.handlers.notified) == 200)
        assert on.handlers.notified == list(range(200))

    run(check)


def test_rejected_one_way_message_does_not_affect_connection(run: Run) -> None:
    async def check(on: Line) -> None:
        on.connection.cast(NOTIFY, Word(number=1, data=b"x"))
        unknown = type(NOTIFY)(name="test.nobody", message=Word, owner=NOTIFY.owner)
        assert on.connection.cast(unknown, Word())
        on.connection.cast(NOTIFY, Word(number=2))
        await eventually(lambda: on.handlers.notified == [1, 2])

    run(check)


def test_concurrent_call_limit_rejects_excess_calls_with_retry_delay(run: Run) -> None:
    async def check(on: Line) -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(on.connection.call(SLOW, Word())) for _ in range(4)]
            await eventually(lambda: on.handlers.slow == 4)
            with pytest.raises(ResourceExhausted) as caught:
                await on.connection.call(ECHO, Word())
            assert caught.value.details.retry_ms > 0
            on.handlers.released.set()
            assert await asyncio.gather(*tasks) == [Word()] * 4
        assert await on.connection.call(ECHO, Word()) == Word()

    run(check, Limits(calls_max=4))


def test_streams_do_not_count_toward_call_limit(run: Run) -> None:
    async def check(on: Line) -> None:
        async with AsyncExitStack() as opened:
            for _ in range(2):
                stream = await opened.enter_async_context(on.connection.open(COUNT, Word(number=1_000_000)))
                await anext(stream)
            for _ in range(3):
                assert await on.connection.call(ECHO, Word(number=1)) == Word(number=1)
            with pytest.raises(ResourceExhausted, match="2 streams are already open: stop some"):
                async with on.connection.open(COUNT, Word(number=1)) as third:
                    await anext(third)
        await eventually(lambda: on.handlers.feeds_closed == 2)
        async with on.connection.open(COUNT, Word(number=1)) as fourth:
            await anext(fourth)

    run(check, Limits(calls_max=2))


def test_oversized_request_is_rejected_before_sending(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(ResourceExhausted, match="larger than"):
            await on.connection.call(ECHO, Word(data=b"x" * 200_000))
        with pytest.raises(ResourceExhausted, match="larger than"):
            on.connection.cast(NOTIFY, Word(data=b"x" * 200_000))
        assert await on.connection.call(ECHO, Word()) == Word()

    run(check, Limits(frame_bytes_max=100_000))


def test_oversized_response_fails_only_its_call(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(ResourceExhausted, match="exceeds the frame size limit"):
            await on.connection.call(FAIL, Word(text="large", data=b"x" * 60_000))
        assert await on.connection.call(ECHO, Word()) == Word()

    run(check, Limits(frame_bytes_max=100_000))


def test_error_response_carries_all_validation_problems_unless_too_large(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(InvalidArgument) as caught:
            await on.connection.call(FAIL, Word(text="problems", number=5))
        assert [problem.path for problem in caught.value.problems] == ["p0", "p1", "p2", "p3", "p4"]
        with pytest.raises(InvalidArgument, match="p0: xxx") as caught:
            await on.connection.call(FAIL, Word(text="problems", number=5000))
        assert caught.value.problems == ()

    run(check)


def test_calls_canceled_before_they_start_do_not_count_toward_concurrency_limit(run: Run) -> None:
    async def check(on: Line) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(20):
            tasks = [loop.create_task(on.connection.call(SLOW, Word())) for _ in range(4)]
            await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        results: list[object] = [None]
        async with asyncio.timeout(
            scaled(10)
        ):  # the last cancellations may still be in flight when the next calls arrive
            while not all(isinstance(result, Word) for result in results):
                calls = (on.connection.call(ECHO, Word(number=n)) for n in range(4))
                results = await asyncio.gather(*calls, return_exceptions=True)
        assert on.handlers.slow == on.handlers.cancelled

    run(check, Limits(calls_max=4))


def test_one_way_messages_sent_before_close_are_delivered(run: Run) -> None:
    async def check(on: Line) -> None:
        for number in range(300):
            assert on.connection.cast(NOTIFY, Word(number=number))
        await on.connection.close()
        await eventually(lambda: len(on.handlers.notified) == 300)
        await eventually(lambda: not getattr(on.listener, "_peers", ()))
        again = await on.client.dial(on.address)
        assert await again.call(ECHO, Word(number=1)) == Word(number=1)

    run(check)


def test_closing_connection_ends_in_flight_calls_on_both_sides(run: Run) -> None:
    async def check(on: Line) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(_expect_unavailable(on, executed=True))
            await eventually(lambda: on.handlers.slow == 1)
            await on.connection.close()
        assert isinstance(on.connection.lost, Unavailable)
        assert await on.connection.wait_lost() is on.connection.lost
        await on.connection.close()
        await eventually(lambda: on.handlers.cancelled == 1)
        await _expect_unavailable(on, executed=False)
        assert not on.connection.cast(NOTIFY, Word())

    run(check)


def test_close_when_idle_waits_for_in_flight_calls(run: Run) -> None:
    async def check(on: Line) -> None:
        async with on.connection.open(COUNT, Word(number=2)) as items:
            on.connection.close_when_idle()
            assert (await on.connection.call(ECHO, Word(number=7))).number == 7
            assert len([item async for item in items]) == 2
        await on.connection.wait_lost()

    run(check)


def test_closing_listener_ends_client_calls_and_streams(run: Run) -> None:
    async def check(on: Line) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(_expect_unavailable(on, executed=True))
            async with on.connection.open(COUNT, Word(number=1, text="wait")) as items:
                await anext(items)
                await eventually(lambda: on.handlers.slow == 1)
                await on.listener.close()
                assert on.handlers.cancelled == 1, "handlers have ended when close returns"
                assert on.handlers.feeds_closed == 1
                with pytest.raises(Unavailable):
                    await anext(items)
        with pytest.raises(Unavailable):
            await on.client.dial(on.address)
        await on.listener.close()

    run(check)


def test_draining_listener_finishes_calls_and_rejects_new_ones(run: Run) -> None:
    async def check(on: Line) -> None:
        async with asyncio.TaskGroup() as group:
            call = group.create_task(on.connection.call(SLOW, Word(number=9)))
            await eventually(lambda: on.handlers.slow == 1)
            closing = group.create_task(on.listener.close(drain_s=10))
            await eventually(lambda: on.connection.lost is not None)
            await _expect_unavailable(on, executed=False)
            on.handlers.released.set()
            assert await call == Word(number=9)
            await closing

    run(check)


def test_listener_close_cancels_running_calls_after_drain_timeout(run: Run) -> None:
    async def check(on: Line) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(_expect_unavailable(on, executed=True))
            await eventually(lambda: on.handlers.slow == 1)
            await on.listener.close(drain_s=0.05)
        assert on.handlers.cancelled == 1

    run(check)


def test_second_listener_on_same_address_is_rejected(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(FailedPrecondition):
            await _listen_again(on)
        assert await on.connection.call(ECHO, Word()) == Word()
        await on.listener.close()
        await _listen_again(on)
        connection = await on.client.dial(on.address)
        assert await connection.call(ECHO, Word(number=1)) == Word(number=1)

    run(check)


def test_raw_call_sends_and_returns_message_bytes_without_decoding(run: Run) -> None:
    async def check(on: Line) -> None:
        reply = await on.connection.call_raw(ECHO.name, encode(Word(number=5)), timeout_s=None, meta=None)
        assert decode(Word, reply).number == 5
        async with on.connection.open_raw(COUNT.name, encode(Word(number=3))) as items:
            assert [decode(Word, item).number async for item in items] == [0, 1, 2]

    run(check)


def test_handler_cancellation_is_reported_as_canceled_call(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(Cancelled):
            await on.connection.call(FAIL, Word(text="cancelled"))

    run(check)


@pytest.mark.crashes("a secret detail")
def test_callback_based_handler_can_return_result_or_error_immediately_or_later(run: Run) -> None:
    async def check(on: Line) -> None:
        assert await on.connection.call(PROMPT, Word(number=1)) == Word(number=1)
        for text in ("raise", "fail"):
            with pytest.raises(NotFound, match="no such word"):
                await on.connection.call(PROMPT, Word(text=text))
        with pytest.raises(Internal, match="ValueError"):
            await on.connection.call(PROMPT, Word(text="bug"))
        with pytest.raises(ResourceExhausted, match="exceeds the frame size limit"):
            await on.connection.call(PROMPT, Word(text="large", data=b"x" * 60_000))
        results: list[Word | SwarmError] = []
        on.connection.start_call(PROMPT, Word(text="later"), results.append)
        await eventually(lambda: on.handlers.later)
        assert not results
        on.handlers.later.pop()()
        await eventually(lambda: results == [Word(text="later")])

    run(check, Limits(frame_bytes_max=100_000))


def test_timed_out_call_to_callback_style_handler_frees_its_concurrency_slot(run: Run) -> None:
    async def check(on: Line) -> None:
        results: list[Word | SwarmError] = []
        on.connection.start_call(PROMPT, Word(text="later"), results.append, timeout_s=0.05)
        await eventually(lambda: results)
        assert isinstance(results[0], DeadlineExceeded)
        assert await on.connection.call(PROMPT, Word()) == Word()
        on.handlers.later.pop()()
        assert await on.connection.call(PROMPT, Word()) == Word()
        assert len(results) == 1

    run(check, Limits(calls_max=1))


def test_draining_listener_waits_for_callback_style_handlers(run: Run) -> None:
    async def check(on: Line) -> None:
        results: list[Word | SwarmError] = []
        on.connection.start_call(PROMPT, Word(text="later"), results.append)
        await eventually(lambda: on.handlers.later)
        async with asyncio.TaskGroup() as group:
            closing = group.create_task(on.listener.close(drain_s=10))
            await eventually(lambda: on.connection.lost is not None)
            assert not closing.done()
            with pytest.raises(Unavailable):
                on.connection.start_call(PROMPT, Word(), results.append)
            on.handlers.later.pop()()
        assert results == [Word(text="later")]

    run(check)


def test_callback_of_pending_call_receives_error_when_connection_closes(run: Run) -> None:
    async def check(on: Line) -> None:
        results: list[Word | SwarmError] = []
        on.connection.start_call(SLOW, Word(), results.append)
        await eventually(lambda: on.handlers.slow == 1)
        await on.connection.close()
        assert isinstance(results[0], Unavailable)
        assert results[0].details.maybe_executed

    run(check)


def test_heartbeats_keep_idle_connection_open(run: Run) -> None:
    async def check(on: Line) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await on.connection.wait_lost()
        assert await on.connection.call(ECHO, Word()) == Word()

    run(check, Limits(heartbeat_interval_s=0.05))


def test_closed_bus_has_no_connections(run: Run) -> None:
    async def check(on: Line) -> None:
        await on.server.close()
        await on.server.close()
        async with asyncio.timeout(scaled(5)):
            assert isinstance(await on.connection.wait_lost(), Unavailable)

    run(check)


async def _expect_unavailable(on: Line, *, executed: bool) -> None:
    with pytest.raises(Unavailable) as caught:
        await on.connection.call(SLOW, Word())
    assert caught.value.details.maybe_executed is executed


async def _listen_again(on: Line) -> None:
    if isinstance(on.address, LocalAddress):
        await on.server.listen_local(on.address.path, on.handlers.table(trusted=True))
    else:
        await on.server.listen_remote(on.address.host, on.address.port, on.handlers.table())
