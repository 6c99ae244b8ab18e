"""Tests that the dashboard limits the expensive work of each role."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import Mock

import pytest

from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.model.security.users import UserRole
from swarmbus.web.shell.role_queue import QUEUED_MAX, RoleQueue


def test_role_has_one_thread_and_bounded_queue_even_after_cancellation() -> None:
    async def run() -> None:
        queue, finish, work = RoleQueue("files"), threading.Event(), Mock()
        operator, admin = Mock(role=UserRole.OPERATOR), Mock(role=UserRole.ADMIN)
        first = asyncio.create_task(queue.run_in_thread(operator, finish.wait))
        others = [asyncio.create_task(queue.run_in_thread(operator, work)) for _ in range(QUEUED_MAX // 2 - 1)]
        try:
            assert await queue.run_in_thread(admin, int, "1") == 1
            first.cancel()
            assert await queue.run_in_thread(admin, int, "2") == 2
            with pytest.raises(ResourceExhausted):
                await queue.run_in_thread(operator, work)
            assert not work.called
        finally:
            finish.set()
        await asyncio.gather(*others)

    asyncio.run(run())
