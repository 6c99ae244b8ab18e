"""Lists the engine settings that users can choose, and validates them and a locale.

Invariant: no listed setting runs code, names a file, or affects durability, replication, or backups.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmbus.features.databases.records import Database, Engine
from swarmbus.kit.errors import Problem

_INT_MAX: Final = (1 << 31) - 1
_NUMBER: Final = re.compile(r"(-?(?:0|[1-9][0-9]{0,11})(?:\.[0-9]{1,6})?) ?([A-Za-z]*)")
"""PostgreSQL would read a number with a leading zero as octal."""
_MILLISECONDS: Final = {"ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
_KILOBYTES: Final = {"kB": 1, "MB": 1 << 10, "GB": 1 << 20}
_LOCALE: Final = re.compile(r"[A-Za-z]{2,3}(-[A-Za-z0-9]{1,8}){0,8}")
_ICU_SINCE: Final = 17
_CONNECTION_BYTES: Final = 1 << 20
_LOCK_BYTES: Final = 512
_LOCKS_MAX: Final = 1 << 20


class _Number(NamedTuple):
    least: int
    most: int = _INT_MAX
    units: Mapping[str, int] | None = None
    """The first is the unit of the limits, and of a value that has none."""
    is_whole: bool = True

    def parse(self, text: str) -> float | None:
        found, units = _NUMBER.fullmatch(text), {"": 1, **(self.units or {})}
        if found is None or found[2] not in units or text != text.strip() or (self.is_whole and "." in text):
            return None
        return float(found[1]) * units[found[2]]

    def accepts(self, text: str) -> bool:
        return (number := self.parse(text)) is not None and self.least <= number <= self.most

    @property
    def expected(self) -> str:
        units = f" {next(iter(self.units))}, with one of the units {', '.join(self.units)}" if self.units else ""
        return f"a {'whole ' if self.is_whole else ''}number from {self.least} to {self.most}{units}"


class _Choice(NamedTuple):
    choices: tuple[str, ...]

    def accepts(self, text: str) -> bool:
        return text in self.choices

    @property
    def expected(self) -> str:
        return f"one of {', '.join(self.choices)}"


class _Text(NamedTuple):
    pattern: re.Pattern[str]
    expected: str

    def accepts(self, text: str) -> bool:
        return self.pattern.fullmatch(text) is not None


TIMEOUTS: Final = ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout")
"""These don't apply to the database ``postgres``, in which the archiver and Patroni work."""
START_SETTINGS: Final = ("max_connections", "max_locks_per_transaction")
"""A change of these restarts the server. It reloads all others."""
EVICTION_POLICY: Final = "maxmemory-policy"
VALKEY_DEFAULTS: Final = {
    EVICTION_POLICY: "noeviction",
    "notify-keyspace-events": "",
    "slowlog-log-slower-than": "10000",
    "timeout": "0",
}
_MEMORY_SETTINGS: Final = ("work_mem", "maintenance_work_mem")
_MEMORY: Final = _Number(1024, units=_KILOBYTES)
_POLICIES: Final = (
    "noeviction",
    *(f"{keys}-{order}" for keys in ("allkeys", "volatile") for order in ("lru", "lfu", "random")),
    "volatile-ttl",
)
ALLOWED_SETTINGS: Final[Mapping[Engine, Mapping[str, _Number | _Choice | _Text]]] = {
    Engine.POSTGRES: {
        **dict.fromkeys(TIMEOUTS, _Number(0, units=_MILLISECONDS)),
        **dict.fromkeys((*_MEMORY_SETTINGS, "effective_cache_size"), _MEMORY),
        "auto_explain.log_min_duration": _Number(-1, units=_MILLISECONDS),
        "autovacuum_analyze_scale_factor": _Number(0, 1, is_whole=False),
        "autovacuum_vacuum_cost_limit": _Number(100, 10_000),
        "autovacuum_vacuum_scale_factor": _Number(0, 1, is_whole=False),
        "deadlock_timeout": _Number(1, units=_MILLISECONDS),
        "default_statistics_target": _Number(1, 10_000),
        "effective_io_concurrency": _Number(0, 1000),
        "log_autovacuum_min_duration": _Number(-1, units=_MILLISECONDS),
        "log_lock_waits": _Choice(("on", "off", "true", "false")),
        "log_min_duration_statement": _Number(-1, units=_MILLISECONDS),
        "log_statement": _Choice(("none", "ddl", "mod", "all")),
        "log_temp_files": _Number(-1, units=_KILOBYTES),
        "max_connections": _Number(25, 2000),
        "max_locks_per_transaction": _Number(64, 4096),
        "max_parallel_workers_per_gather": _Number(0, 8),
        "random_page_cost": _Number(0, 1000, is_whole=False),
        "timezone": _Text(re.compile(r"[A-Za-z][A-Za-z0-9/_+-]{0,63}"), "a time zone, such as Europe/Berlin"),
        "track_io_timing": _Choice(("on", "off", "true", "false")),
    },
    Engine.VALKEY: {
        EVICTION_POLICY: _Choice(_POLICIES),
        "notify-keyspace-events": _Text(re.compile(r"[KEg$lshzxetmdnA]{1,16}"), "event classes, such as Ex"),
        "slowlog-log-slower-than": _Number(-1),
        "timeout": _Number(0),
    },
}


def find_setting_problems(engine: Engine, settings: Mapping[str, str]) -> Iterator[Problem]:
    allowed = ALLOWED_SETTINGS[engine]
    for name, text in settings.items():
        if name not in allowed:
            from difflib import get_close_matches  # noqa: PLC0415 - a running server doesn't need it

            similar = get_close_matches(name[:80], allowed, n=1, cutoff=0.85)
            hint = f"did you mean {similar[0]}?" if similar else f"choose from {', '.join(sorted(allowed))}"
            yield Problem(path="settings", reason=f"cannot be changed for {engine}", value=name[:80], hint=hint)
        elif not allowed[name].accepts(text):
            yield Problem(path=f"settings.{name}", reason=f"must be {allowed[name].expected}", value=text[:80])


def select_valid_settings(engine: Engine, settings: Mapping[str, str]) -> dict[str, str]:
    allowed = ALLOWED_SETTINGS[engine]
    return {name: text for name, text in settings.items() if name in allowed and allowed[name].accepts(text)}


def find_memory_problems(database: Database, default_connections: int) -> Iterator[Problem]:
    """Yield the settings with which a server would run out of memory."""
    settings, limit = select_valid_settings(database.engine, database.settings), database.memory_bytes
    connections = int(settings.get("max_connections", default_connections))
    locks = connections * int(settings.get("max_locks_per_transaction", 0))
    needed = {name: 2 * 1024 * (_MEMORY.parse(settings.get(name, "")) or 0) for name in _MEMORY_SETTINGS}
    needed |= {"max_connections": connections * _CONNECTION_BYTES, "max_locks_per_transaction": 4 * locks * _LOCK_BYTES}
    for name in filter(settings.__contains__, needed):
        if (limit and needed[name] > limit) or (
            not limit and name == "max_locks_per_transaction" and locks > _LOCKS_MAX
        ):
            reason = f"needs a memory limit of at least {-(-int(needed[name]) >> 20)}MiB"
            yield Problem(
                path=f"settings.{name}", reason=reason, value=settings[name], hint="lower it, or raise the limit"
            )


def normalize_locale(text: str) -> str:
    """Return ICU's form of a locale such as ``en_US.UTF-8``, or an empty string for the order of code points."""
    name = re.sub(r"(?i)\.utf-?8$", "", text).replace("_", "-")
    return "" if name in {"C", "POSIX"} else name


def find_locale_problems(database: Database) -> Iterator[Problem]:
    if not database.locale:
        return
    if database.engine is not Engine.POSTGRES or database.instance.major_version < _ICU_SINCE:
        yield Problem(path="locale", reason=f"applies only to PostgreSQL {_ICU_SINCE} and later", hint="remove it")
    elif not _LOCALE.fullmatch(database.locale):
        yield Problem(path="locale", reason="must be C or a language tag, such as en-US", value=database.locale[:80])
