"""Selects the backend task for each new connection to a published port, and temporarily ejects failing tasks.

An ejected task is taken out of load balancing. The gateway's proxy workers call this module for every connection, so it
is optimized for speed and avoids imports.

Invariants:

- A draining task gets no new connections, unless it is a standby (``BackendDialer``).
- At most half of a port's tasks are ejected.
- An ejected task is probed with one connection at a time until it recovers.
- During a canary release, the version is selected first, and each version's tasks are balanced and ejected separately.
- If all remaining tasks are ejected, they are used anyway (panic mode). Rejecting the client would certainly fail,
  whereas an ejected task may still work.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Collection
from itertools import accumulate
from typing import Any, NamedTuple
from zlib import crc32

from swarmbus.gateway.core.load_balancing import maglev
from swarmbus.gateway.core.load_balancing.latency import LatencyHistogram

P2C = "p2c"
LEAST_CONN = "least_conn"
ROUND_ROBIN = "round_robin"
MAGLEV = "maglev"
STRIKES_TO_EJECT = 3
EJECTION_FIRST_S = 1.0
EJECTION_MAX_S = 30.0
EJECTION_JITTER_PERCENT = 20
PROBE_S = 1.0
"""The interval between probe connections to an ejected task whose ejection time has elapsed."""

STARTUP_S = 60.0
"""How long after it was added a task that has never accepted a connection is assumed to be starting."""
STARTUP_PROBE_S = 0.25
"""The ejection time of a starting task that refuses connections. It doesn't grow, unlike that of a failing task."""
STARTUP_GRACE_S = 5.0
"""How long the refusals of a starting task don't count against its version in a canary release."""

SLOW_START_MIN_FRACTION = 0.05
"""The fraction of its full weight that a new task gets at the beginning of slow start."""
LOCAL_LEEWAY = 4
"""A task on this node is preferred unless it has more than twice a remote task's connections, plus this number."""
BACKLOG_MIN = 8
"""A task with more requests in progress than this may have a backlog."""
BACKLOG_DRAWS_MAX = 6

_MULTIPLIER = 6364136223846793005
_INCREMENT = 1442695040888963407
_MASK = (1 << 64) - 1
_MASK_32 = (1 << 32) - 1
_MIXER = 2654435761


class RandomSource:
    """A small random number generator for load balancing.

    It replaces the ``random`` module, which would load libcrypto and use more memory.
    """

    __slots__ = ("_state",)

    def __init__(self, seed: int) -> None:
        self._state = seed & _MASK

    def random_int_below(self, bound: int) -> int:
        """Return a number from 0 to bound - 1."""
        self._state = (self._state * _MULTIPLIER + _INCREMENT) & _MASK
        return (self._state >> 33) % bound

    def random_fraction(self) -> float:
        """Return a number in the range [0, 1)."""
        return self.random_int_below(1 << 30) / (1 << 30)


class LoadBalancingPolicy(NamedTuple):
    algorithm: str = P2C
    slow_start_s: float = 0.0
    local_first: bool = False
    avoids_backlogs: bool = False
    """Whether ``p2c`` compares more than two tasks after a scale-out. See ``BackendPool._avoid_backlog``."""


class BackendTarget:
    """One backend task of a published port, with the state that this proxy worker tracks for it."""

    __slots__ = (
        "addr",
        "bytes_in",
        "bytes_out",
        "connect_latency",
        "connections",
        "credit",
        "dial_at",
        "draining",
        "ejected_until",
        "ejections",
        "failures",
        "forwarded_port",
        "forwarded_port_after",
        "has_accepted",
        "idle",
        "is_canary",
        "is_node_down",
        "is_standby",
        "level",
        "local",
        "loopback",
        "node_id",
        "open",
        "options",
        "own_address_until",
        "port",
        "port_key",
        "response_latency",
        "route_key",
        "since",
        "socket_path",
        "strikes",
        "task_id",
        "via",
        "weight",
    )

    def __init__(
        self,
        task_id: str,
        addr: str,
        port: int,
        *,
        draining: bool = False,
        weight: float = 1.0,
        local: bool = False,
        node_id: str = "",
        via: str = "",
        loopback: str = "",
        socket_path: str = "",
        forwarded_port: str = "",
        is_canary: bool = False,
        is_node_down: bool = False,
        is_standby: bool = False,
        options: Any = None,
    ) -> None:
        self.task_id, self.is_canary, self.is_node_down = task_id, is_canary, is_node_down
        self.options = options
        """The task's entry in ``PortSettings.task_options``, or None if the port has none."""
        self.addr, self.port = addr, port
        self.port_key = self.route_key = ""
        """The published port, ``port/protocol``, and the key of the task's route. They differ on a shared port."""
        self.draining, self.is_standby, self.weight = draining, is_standby, weight
        self.local, self.node_id = local, node_id
        self.via = via
        """The ``host:port`` of the gateway that relays to the task on its node.

        Empty if the task is dialed directly.
        """
        self.loopback = loopback
        """The loopback address to try if the task doesn't listen on ``addr``.

        Empty if a process other than the task could be listening on that address.
        """
        self.socket_path = socket_path
        """The Unix socket of a local task. If it is set, ``addr`` and ``port`` are never dialed."""
        self.forwarded_port = forwarded_port
        """The forwarded ``host:port`` that reaches the task from this node's network namespace.

        Empty if there is none.
        """
        self.forwarded_port_after = 0.0
        """``forwarded_port`` isn't used before this time. Until then, connections take another route to the task."""
        self.dial_at = addr
        """Either ``addr`` or ``loopback``, whichever last accepted a connection."""
        self.since = float("-inf")
        """The time when the task was added to a port that already had other tasks."""
        self.has_accepted = False
        """Whether the task has ever accepted a connection from this worker."""
        self.credit = 0.0
        """The accumulated credit for weighted round robin."""
        self.open = 0
        """The number of open connections or, on an HTTP port, of requests in progress."""
        self.idle: dict[Any, float] = {}
        """The pooled HTTP connections, oldest first, each with the time when it became idle."""
        self.connections = self.failures = self.ejections = self.bytes_in = self.bytes_out = 0
        self.connect_latency = LatencyHistogram()
        """The time to establish a connection to the task."""
        self.response_latency = LatencyHistogram()
        """The time to the first byte of a response, on HTTP ports."""
        self.own_address_until = 0.0
        """Until this time, connections to the task use the gateway's own source address instead of the client's.

        This applies regardless of the port's options.
        """
        self.strikes = self.level = 0
        self.ejected_until = 0.0
        """0 if the task is in service. Otherwise, the time after which one connection may probe it."""

    def is_starting(self, now: float, within_s: float = STARTUP_S) -> bool:
        """Return whether the task may not be listening yet. A task without a health check runs before it listens."""
        return not self.has_accepted and now < self.since + within_s

    def switch_to_alternate_address(self) -> None:
        """Switch to the task's other address, if it has one, because nothing listens on the current one."""
        if self.loopback:
            self.dial_at = self.loopback if self.dial_at == self.addr else self.addr


class BackendPool:
    """The tasks of one published port."""

    __slots__ = (
        "_ejected",
        "_fast_path_from",
        "_lookup_table",
        "_newest_since",
        "_random",
        "_rules",
        "_shares",
        "_usable",
        "changed_at",
        "targets",
        "versions",
    )

    def __init__(self, rng: RandomSource, now: float = float("-inf")) -> None:
        self._random = rng
        self._rules = LoadBalancingPolicy()
        self._ejected = 0
        self._usable: list[BackendTarget] = []
        self._fast_path_from = float("-inf")
        """The time after which all tasks have equal weight, so that the unweighted power-of-two-choices fast path
        applies.
        """
        self._shares: list[float] = []
        """The cumulative weights of the usable tasks, ignoring slow start, for weighted random selection."""
        self._lookup_table: list[int] = []
        """The Maglev lookup table, which is built on first use."""
        self.targets: dict[str, BackendTarget] = {}
        self.changed_at = now
        """The time when the set of tasks that accept new connections last changed."""
        self._newest_since = float("-inf")
        self.versions: VersionSplit | None = None
        """The tasks of each version, during a canary release."""

    def replace(
        self,
        wanted: list[BackendTarget],
        now: float = 0.0,
        rules: LoadBalancingPolicy | None = None,
        canary_version: int = 0,
        canary_percent: float = 0.0,
    ) -> list[BackendTarget]:
        """Replace the set of tasks, preserving the state of those that remain. Return the removed tasks."""
        before = self.targets
        self.targets = {}
        for target in wanted:
            known = before.get(target.task_id)
            if known is not None and (known.addr, known.port, known.via) == (target.addr, target.port, target.via):
                known.draining, known.weight, known.local = target.draining, target.weight, target.local
                known.is_canary, known.options = target.is_canary, target.options
                known.socket_path = target.socket_path
                known.is_node_down, known.is_standby = target.is_node_down, target.is_standby
                if known.forwarded_port != target.forwarded_port:
                    known.forwarded_port, known.forwarded_port_after = target.forwarded_port, 0.0
                target = known
            elif before:
                target.since = now
            self.targets[target.task_id] = target
        if rules is not None:
            self._rules = rules
        self._index_targets(now)
        if canary_version or any(target.is_canary for target in self._usable):
            self.versions = self.versions or VersionSplit(self._random)
            self.versions.set_share(canary_version, canary_percent)
            for is_canary, pool in enumerate(self.versions.pools):
                pool.targets = {key: target for key, target in self.targets.items() if target.is_canary == is_canary}
                pool._rules = self._rules
                pool._index_targets(now)
        else:
            self.versions = None
        retained = set(map(id, self.targets.values()))
        return [target for target in before.values() if id(target) not in retained]

    def _index_targets(self, now: float) -> None:
        usable = [target for target in self.targets.values() if not target.draining]
        if usable != self._usable:
            self.changed_at = now
        self._usable = usable
        self._ejected = sum(1 for target in self._usable if target.ejected_until)
        self._shares = list(accumulate(target.weight for target in self._usable))
        self._lookup_table = []
        self._newest_since = max((target.since for target in usable), default=float("-inf"))
        self._fast_path_from = self._fast_path_start()

    def choose_target(
        self, now: float, tried: Collection[BackendTarget] = (), client: str = ""
    ) -> BackendTarget | None:
        """Return a task for a new connection, excluding the tasks in ``tried``. See also ``versions``."""
        usable = self._usable
        if self._ejected or tried:
            usable = self._list_available_targets(now, tried)
        count = len(usable)
        if count <= 1:
            chosen = usable[0] if count else None
        elif now >= self._fast_path_from:
            first, second = divmod(self._random.random_int_below(count * (count - 1)), count - 1)
            one, other = usable[first], usable[second + (second >= first)]
            chosen = one if one.open <= other.open else other
            if chosen.open > BACKLOG_MIN and self._rules.avoids_backlogs and self.has_new_targets(now):
                chosen = self._avoid_backlog(usable, chosen)
        else:
            chosen = self._choose_by_policy(usable, now, client)
        if chosen is not None and chosen.ejected_until:
            chosen.ejected_until = max(chosen.ejected_until, now + PROBE_S)
        return chosen

    def _avoid_backlog(self, usable: list[BackendTarget], chosen: BackendTarget) -> BackendTarget:
        """Compare a busy task with a few more, and return the least busy one.

        After a burst, the old tasks and the first new ones have long queues. If they are a quarter of all tasks, two
        choices alone would add one request in twenty to those queues until they are gone.
        """
        for _ in range(BACKLOG_DRAWS_MAX):
            other = usable[self._random.random_int_below(len(usable))]
            if other.open < chosen.open:
                chosen = other
                if chosen.open <= BACKLOG_MIN:
                    break
        return chosen

    def is_eligible(self, target: BackendTarget) -> bool:
        """Return whether a task is eligible for new connections."""
        return not target.draining and self.targets.get(target.task_id) is target

    def may_prefer(self, target: BackendTarget, selected: bool | None) -> bool:
        """Return whether a request can go to the task that its sticky cookie names. See ``VersionSplit``."""
        is_allowed = self.versions is None or self.versions.is_version_open(target.is_canary, selected)
        return is_allowed and not target.ejected_until and not target.draining

    def has_new_targets(self, now: float) -> bool:
        """Return whether tasks were added recently, so that connections that stay with a task may be uneven."""
        return now < self._newest_since + STARTUP_S

    def should_move_connection(self, current: BackendTarget, drawn: BackendTarget, now: float) -> bool:
        """Return whether a connection that counts toward ``current`` should be replaced by one to ``drawn``."""
        if drawn.is_canary != current.is_canary:
            return True
        weight, drawn_weight = self._effective_weight(current, now), self._effective_weight(drawn, now)
        return self.has_new_targets(now) and (drawn.open + 1) * weight < current.open * drawn_weight

    def record_success(self, target: BackendTarget) -> None:
        """Record a successful connection, which returns the task to service."""
        target.strikes = 0
        target.has_accepted = True
        if self.versions is not None:
            self.versions.pools[target.is_canary].record_success(target)
        elif target.ejected_until:
            target.ejected_until = 0.0
            target.level = 0
            self._ejected = sum(1 for usable in self._usable if usable.ejected_until)

    def record_failure(self, target: BackendTarget, now: float, *, timed_out: bool) -> None:
        """Record a connection attempt that failed or timed out.

        A single timeout is enough to eject the task, because it delays the client much more than an immediate failure.
        """
        if self.versions is not None:
            self.versions.pools[target.is_canary].record_failure(target, now, timed_out=timed_out)
            return
        target.failures += 1
        target.strikes += STRIKES_TO_EJECT if timed_out else 1
        if target.strikes < STRIKES_TO_EJECT or self.targets.get(target.task_id) is not target:
            return
        if not target.ejected_until:
            if target.draining or (self._ejected + 1) * 2 > len(self._usable):
                return
            self._ejected += 1
            target.ejections += 1
        if not timed_out and target.is_starting(now):
            target.ejected_until = now + STARTUP_PROBE_S
            return
        jitter = 100 - EJECTION_JITTER_PERCENT + self._random.random_int_below(2 * EJECTION_JITTER_PERCENT + 1)
        seconds = min(EJECTION_MAX_S, EJECTION_FIRST_S * (1 << target.level)) * jitter / 100
        target.level = min(target.level + 1, 5)
        target.ejected_until = now + seconds

    @property
    def has_usable_targets(self) -> bool:
        return bool(self._usable)

    @property
    def all_failing(self) -> bool:
        """Whether every task has failed since its last successful connection."""
        return all(target.strikes for target in self.targets.values())

    @property
    def ejected_count(self) -> int:
        """The number of tasks that this worker has ejected."""
        return self._ejected if self.versions is None else sum(pool.ejected_count for pool in self.versions.pools)

    def _list_available_targets(self, now: float, tried: Collection[BackendTarget]) -> list[BackendTarget]:
        left = [target for target in self._usable if target not in tried]
        left = [target for target in left if target.ejected_until <= now] or left
        # After a refusal by a starting task, avoid the other starting tasks, which could use up the client's attempts.
        if any(target.strikes and target.is_starting(now) for target in tried):
            return [target for target in left if not target.is_starting(now)] or left
        return left

    def _fast_path_start(self) -> float:
        """Return the time after which all tasks have equal weight and the power-of-two-choices fast path applies.

        Returns infinity if the port's rules or the tasks' weights exclude the fast path.
        """
        rules = self._rules
        if rules.algorithm != P2C or rules.local_first or len({target.weight for target in self._usable}) > 1:
            return float("inf")
        return self._newest_since + rules.slow_start_s if rules.slow_start_s else float("-inf")

    def _choose_by_policy(self, usable: list[BackendTarget], now: float, client: str) -> BackendTarget:
        if self._rules.algorithm == MAGLEV:
            return self._choose_by_hash(usable, client)
        local = [target for target in usable if target.local] if self._rules.local_first else []
        if not local or len(local) == len(usable):
            return self._choose_by_load(usable, now)
        near = self._choose_by_load(local, now)
        far = self._choose_by_load([target for target in usable if not target.local], now)
        return near if near.open <= 2 * far.open + LOCAL_LEEWAY else far

    def _choose_by_load(self, usable: list[BackendTarget], now: float) -> BackendTarget:
        if len(usable) == 1:
            return usable[0]
        algorithm = self._rules.algorithm
        if algorithm == LEAST_CONN:
            return self._choose_least_connections(usable, now)
        if algorithm == ROUND_ROBIN:
            return self._next_in_turn(usable, now)
        shares = self._shares
        if usable is not self._usable or self._rules.slow_start_s:
            shares = list(accumulate(self._effective_weight(target, now) for target in usable))
        one, other = self._pick_weighted(usable, shares), self._pick_weighted(usable, shares)
        return (
            one
            if one.open * self._effective_weight(other, now) <= other.open * self._effective_weight(one, now)
            else other
        )

    def _pick_weighted(self, usable: list[BackendTarget], shares: list[float]) -> BackendTarget:
        return usable[bisect(shares, self._random.random_fraction() * shares[-1], 0, len(shares) - 1)]

    def _choose_least_connections(self, usable: list[BackendTarget], now: float) -> BackendTarget:
        """Return the task with the fewest connections relative to its weight. Ties are broken at random."""
        load = [target.open / self._effective_weight(target, now) for target in usable]
        least = min(load)
        tied = [target for target, busy in zip(usable, load, strict=True) if busy == least]
        return tied[self._random.random_int_below(len(tied))]

    def _next_in_turn(self, usable: list[BackendTarget], now: float) -> BackendTarget:
        """Return the next task by smooth weighted round robin."""
        total = 0.0
        for target in usable:
            weight = self._effective_weight(target, now)
            target.credit += weight
            total += weight
        chosen = max(usable, key=lambda target: target.credit)
        chosen.credit -= total
        return chosen

    def _choose_by_hash(self, usable: list[BackendTarget], client: str) -> BackendTarget:
        """Return the task that the client hashes to, or the next usable task in the lookup table."""
        all_usable = self._usable
        if not self._lookup_table:
            self._lookup_table = maglev.build_lookup_table(
                [t.task_id for t in all_usable], [t.weight for t in all_usable]
            )
        table, size = self._lookup_table, len(self._lookup_table)
        first = maglev.hash_client_to_index(client, size)
        if usable is all_usable:
            return all_usable[table[first]]
        allowed = {id(target) for target in usable}
        for step in range(size):
            target = all_usable[table[(first + step) % size]]
            if id(target) in allowed:
                return target
        return usable[0]

    def _effective_weight(self, target: BackendTarget, now: float) -> float:
        slow_start_s = self._rules.slow_start_s
        if slow_start_s and now < target.since + slow_start_s:
            return target.weight * max(SLOW_START_MIN_FRACTION, (now - target.since) / slow_start_s)
        return target.weight


class VersionSplit:
    """Divides a port's requests between the stable version and the canary, regardless of their load and health.

    Invariant: at 0%, the canary gets only requests that select it, even if the stable version has no task.
    """

    __slots__ = ("_canary_first", "_credit", "_random", "_share", "_threshold", "_version", "pools")

    def __init__(self, rng: RandomSource) -> None:
        self.pools = BackendPool(rng), BackendPool(rng)
        """The tasks of the stable version and of the canary, so that ``is_canary`` is the index."""
        self._canary_first = self.pools[::-1]
        self._random = rng
        self._version = 0
        self._share = self._credit = self._threshold = 0.0

    def set_share(self, version: int, percent: float) -> None:
        if (version, percent / 100) != (self._version, self._share):
            self._version, self._share = version, percent / 100
            self._credit, self._threshold = 0.0, self._random.random_fraction()

    def is_version_open(self, is_canary: bool, selected: bool | None) -> bool:
        """Return whether a client can stay with a version: its request selects it, or the version has a share."""
        if selected is not None:
            return is_canary == selected
        return self._share > 0 if is_canary else self._share < 1

    def choose_pools(self, client: str, failures: int, selected: bool | None) -> tuple[BackendPool, ...]:
        """Return the versions that may serve a request, with the preferred one first.

        ``client`` is the address to hash, or empty to draw a version. ``failures`` is the number of failed attempts of
        the request. ``selected`` is whether the request selected the canary, or None if it didn't select a version.
        """
        share = self._share
        if selected is not None or not share:
            return (self.pools[bool(selected)],)
        if failures:
            is_canary = share >= 1 and failures == 1
        elif client:
            # The hash doesn't depend on the share, so a canary's clients stay with it when the share rises.
            is_canary = (crc32(client.encode(), self._version & _MASK_32) * _MIXER & _MASK_32) < share * (1 << 32)
        else:
            # At 5%, select one of every 20 requests, at a random position. Independent draws would miss the share in
            # small samples, and a fixed position would coincide with clients that repeat a sequence of requests.
            self._credit += share
            is_canary = self._credit > self._threshold
            if is_canary:
                self._credit, self._threshold = self._credit - 1, self._random.random_fraction()
        return self._canary_first if is_canary else self.pools
