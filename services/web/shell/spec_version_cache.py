"""Caches the specs that Docker clients have read, to avoid version conflicts caused by the cluster's own writes.

A Docker client sends an updated spec with the object version that it read, and doesn't retry on a conflict. The cluster
constantly updates services and nodes, which changes their versions. A write with an old version is therefore accepted
as long as the spec itself hasn't changed since the client read it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable

from swarmbus.client.connection import IN_NAME_OF, REDACT_REPLY
from swarmbus.kit.errors import Conflict
from swarmbus.kit.model.objects import Node, Service

SPECS_MAX = 1024
ATTEMPTS_MAX = 10


class SpecVersionCache:
    def __init__(self) -> None:
        self._specs: OrderedDict[tuple[bytes, str, int], object] = OrderedDict()
        """The returned specs, by user, object ID, and version.

        The key includes the user, because some users receive redacted specs.
        """

    def record(self, current: Node | Service) -> None:
        if REDACT_REPLY.get():  # An anonymous client has the same key as a client with the listener's token.
            return
        self._specs[IN_NAME_OF.get(), current.id, current.meta.version] = current.spec
        if len(self._specs) > SPECS_MAX:
            self._specs.popitem(last=False)

    async def write[ObjectT: (Node, Service)](
        self, find: Callable[[], Awaitable[ObjectT]], version: int, put: Callable[[ObjectT, int], Awaitable[object]]
    ) -> None:
        """Write an object that the client read at ``version``, ignoring the cluster's own updates since then.

        Raises Conflict if a user has changed the spec in the meantime.
        """
        for _ in range(ATTEMPTS_MAX):
            current = await find()
            is_unchanged = self._specs.get((IN_NAME_OF.get(), current.id, version)) == current.spec
            try:
                await put(current, current.meta.version if is_unchanged else version)
            except Conflict:
                if not is_unchanged:
                    raise
            else:
                return
        raise Conflict("the request conflicted with other writes because the object keeps changing: try again")
