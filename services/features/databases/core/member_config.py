"""Builds the configuration of a member's Patroni.

Nothing of it is in the record. Each task applies its own, so a change takes effect through a rolling update, and no client
can change a setting through Patroni's API.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from swarmbus.features.databases.core.member_names import MEMBER_NAMES, get_member_name
from swarmbus.features.databases.core.server_tuning import (
    CLIENT_AUTHENTICATION,
    MEMBER_GROUP,
    MIB,
    choose_connection_limit,
)
from swarmbus.features.databases.core.settings import START_SETTINGS
from swarmbus.features.databases.records import ARCHIVE_SLOT, SUPERUSER
from swarmbus.features.databases.task_contract import LEASE_S, ServerSettings
from swarmbus.kit.model.value import Value

API_USER: Final = "member"
WAL_LIMIT_FILE: Final = "postgresql.base.conf"
"""The file in the data directory that Patroni's ``postgresql.conf`` includes."""
_SET_ELSEWHERE: Final = frozenset({*START_SETTINGS, "wal_level", "wal_keep_size", "synchronous_standby_names"})
_CONNECTIONS_WITHOUT_MEMORY_LIMIT: Final = 200


class MemberPaths(Value):
    volume: str
    data: str
    runtime: str
    run_directory: str
    socket_directory: str
    task_socket: str


class MemberIdentity(Value):
    slot: int
    port: int
    api_port: int
    password: str
    verifier: str


def get_member_role(slot: int) -> str:
    return f"{MEMBER_GROUP}_{slot}"


def build_patroni_config(
    settings: ServerSettings, identity: MemberIdentity, paths: MemberPaths, tuning: Mapping[str, str]
) -> dict[str, object]:
    """Return Patroni's configuration. ``tuning`` has the settings that a single server would have on this host."""
    address, host = settings.members[identity.slot - 1], "0.0.0.0" if settings.has_network else "127.0.0.1"  # noqa: S104 - the task's own addresses
    login = {"username": get_member_role(identity.slot), "password": identity.password, "sslmode": "disable"}
    parameters = {
        **{name: value for name, value in tuning.items() if name not in _SET_ELSEWHERE},
        "unix_socket_directories": paths.socket_directory,
        "unix_socket_permissions": "0700",
        "superuser_reserved_connections": "8",
        "wal_retrieve_retry_interval": "500ms",
        # After a partition, a dead connection keeps its standby from reconnecting for this long.
        "wal_sender_timeout": "15s",
        "wal_receiver_timeout": "15s",
        # A standby takes over sooner than a crash recovery ends.
        "restart_after_crash": "off",
    }
    return {
        "scope": settings.name,
        "name": get_member_name(identity.slot),
        "log": {"level": "WARNING", "traceback_level": "DEBUG", "format": "patroni: %(message)s"},
        "watchdog": {"mode": "off"},
        "swarmbus": {
            "socket": paths.task_socket,
            "volume": paths.volume,
            "verifier": identity.verifier,
            "lease_s": LEASE_S,
            "api_urls": {
                name: f"http://{each.host}:{each.api_port}/patroni"
                for name, each in zip(MEMBER_NAMES, settings.members, strict=True)
            },
            "dynamic": _build_dynamic_config(settings, tuning),
        },
        "restapi": {
            "listen": f"{host}:{identity.api_port}",
            "connect_address": f"{address.host}:{address.api_port}",
            "authentication": {"username": API_USER, "password": identity.password},
        },
        "postgresql": {
            "listen": f"{'*' if settings.has_network else host}:{identity.port}",
            "connect_address": f"{address.host}:{address.port}",
            "data_dir": paths.data,
            "bin_dir": f"{paths.runtime}/bin",
            "pgpass": f"{paths.run_directory}/pgpass",
            "use_unix_socket": True,
            "use_unix_socket_repl": True,
            "use_pg_rewind": True,
            "authentication": {"superuser": {"username": SUPERUSER}, "replication": login, "rewind": login},
            "parameters": parameters,
            "pg_hba": [
                *CLIENT_AUTHENTICATION.splitlines(),
                f"local replication +{MEMBER_GROUP} trust",
                f"host postgres,replication +{MEMBER_GROUP} all scram-sha-256",
            ],
        },
    }


def _build_dynamic_config(settings: ServerSettings, tuning: Mapping[str, str]) -> dict[str, object]:
    # A standby needs at least the primary's limit, so the limit doesn't depend on the host. Patroni never lowers it.
    limit = settings.memory_bytes
    connections = choose_connection_limit(limit) if limit else _CONNECTIONS_WITHOUT_MEMORY_LIMIT
    # Permanent slots don't depend on notes, which a leader change loses. Every member keeps them, up to the WAL limit.
    slots = (*MEMBER_NAMES, *((ARCHIVE_SLOT,) if settings.has_archiver else ()))
    retained_mib = max(int(tuning["min_wal_size"].removesuffix("MB")), 16)
    return {
        # These are Patroni's minimums. The plugin uses the lease's duration and its own timeouts instead.
        "ttl": 20,
        "retry_timeout": 3,
        "loop_wait": 2,
        "failsafe_mode": True,
        "synchronous_mode": "quorum",
        "synchronous_mode_strict": True,
        "primary_start_timeout": 0,
        "primary_stop_timeout": 15,
        # The quorum decides which member has every commit. A limit could only prevent a safe failover.
        "maximum_lag_on_failover": MIB << 40,
        "max_timelines_history": 10,
        "member_slots_ttl": 0,
        "slots": {name: {"type": "physical"} for name in slots},
        "postgresql": {
            "parameters": {
                "max_connections": connections,
                "wal_level": "replica",
                "wal_keep_size": f"{retained_mib}MB",
                **{name: int(text) for name, text in settings.start_settings.items()},
            }
        },
    }
