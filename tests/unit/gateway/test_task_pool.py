"""Tests the pool of idle connections to tasks."""

from __future__ import annotations

from unittest.mock import Mock

from swarmbus.gateway.plane.load_balancing.task_pool import TaskConnectionPool


def test_connection_that_is_too_old_for_one_request_stays_in_pool() -> None:
    loop, target = Mock(now=10.0), Mock(idle={}, draining=False, ejected_until=0)
    service = Mock(pool=Mock(targets={target.task_id: target}))
    connection = Mock(target=target, settings=service.settings, may_read=False, reserved_for=None)
    pool = TaskConnectionPool(loop, (), connections_max=10)
    pool.add(connection, service)
    loop.now += 2
    assert pool.take(target, idle_max_s=1) is None
    assert pool.take(target, idle_max_s=3) is connection
    assert (pool.count, connection.close.called) == (0, False)
