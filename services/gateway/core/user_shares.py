"""Gives each viewer and operator a share of a manager's concurrent requests.

All users' requests reach the dispatcher over shared connections, each of which carries 1,024 calls and 1,024 streams.
The leader's gateway also counts the requests that other managers forward, so it sees every log stream in the cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from swarmbus.kit.messages import logs
from swarmbus.kit.messages.method import Call, Feed
from swarmbus.kit.model.security.shared_pool import SharedPool
from swarmbus.kit.model.security.users import User, UserRole, parse_caller_name

REQUESTS_MAX = 768
LOG_STREAMS_MAX = 96
"""A log stream uses up to two of the 256 subscriptions of a node."""


class UserShares:
    def __init__(self) -> None:
        self._calls = SharedPool("concurrent requests", REQUESTS_MAX)
        self._streams = SharedPool("open streams", REQUESTS_MAX)
        self._logs = SharedPool("log streams", LOG_STREAMS_MAX)

    @contextmanager
    def hold(self, method: Call[Any, Any] | Feed[Any, Any], addr: str, users: Iterable[User]) -> Iterator[None]:
        """Count a request of the caller with this ``Caller.addr``. Raises ResourceExhausted."""
        name = parse_caller_name(addr)
        is_limited = name is not None and not any(each.name == name and each.role is UserRole.ADMIN for each in users)
        owner = name if is_limited else None
        pool = self._calls if isinstance(method, Call) else self._streams
        with pool.hold(owner), self._logs.hold(owner if method.name == logs.SUBSCRIBE.name else None):
            yield
