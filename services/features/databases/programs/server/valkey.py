"""The programs of a Valkey server's task.

Applications can't run administrative commands. These programs use the user ``admin``, whose password is generated at
each start and stays in the task's private directory.
"""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NoReturn

from swarmbus.features.databases.core.logins import hash_password
from swarmbus.features.databases.core.server_tuning import (
    MIB,
    build_valkey_config,
    find_activity_warnings,
    find_disk_warnings,
    find_valkey_warnings,
)
from swarmbus.features.databases.core.settings import VALKEY_DEFAULTS, select_valid_settings
from swarmbus.features.databases.programs.server.configuration import (
    TaskConfiguration,
    read_configuration,
)
from swarmbus.features.databases.programs.server.process import ServerProcess
from swarmbus.features.databases.programs.server.task import (
    STATUS_INTERVAL_S,
    ServerTask,
    log,
    run_tool,
)
from swarmbus.features.databases.programs.server.volume import (
    find_origin_to_fill,
    measure_directory,
    require_free_space,
    stage_data,
)
from swarmbus.features.databases.records import APP_ROLE, EmptyOrigin, Engine
from swarmbus.features.databases.task_contract import APPEND_DIRECTORY, CONNECTIONS_FACT, SIZE_FACT, VERSION_FACT
from swarmbus.kit.errors import DataLoss, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic

_MANIFEST: Final = f"{APPEND_DIRECTORY}/appendonly.aof.manifest"
_CONSISTENT_COPY: Final = f"{APPEND_DIRECTORY}.consistent"
"""The name under which a volume backup looks for a consistent copy."""
_ADMIN_PASSWORD_FILE: Final = "admin-password"
_ROTATION_FILE: Final = "rotation"
"""The file in the volume with the hashes of both passwords of a rotation, for a task that starts during it."""
_APP_USERS: Final = ("default", APP_ROLE)
_MEASUREMENTS: Final = {
    "connections_used": "connected_clients",
    "connections_usable": "maxclients",
    "memory_used_bytes": "used_memory",
    "memory_usable_bytes": "maxmemory",
    "commands_total": "total_commands_processed",
    "evicted_keys_total": "evicted_keys",
    "cache_hits_total": "keyspace_hits",
    "cache_misses_total": "keyspace_misses",
}
"""The field of INFO for each numeric fact."""
_SNAPSHOT_CHECK_INTERVAL_S: Final = 0.1
_SNAPSHOT_CHECKS_MAX: Final = 20
"""How often to find the server idle and the file missing before a snapshot has failed."""
_NEW_DATABASE_BYTES: Final = 16 * MIB


def serve_valkey(task: ServerTask, lock: int) -> NoReturn:
    name = task.settings.name
    if origin := find_origin_to_fill(task):
        if not isinstance(origin, EmptyOrigin):
            raise InvalidArgument(f"database {name} uses Valkey, which is restored from a volume backup")
        require_free_space(task, _NEW_DATABASE_BYTES, "create")
        with stage_data(task) as data:
            data.mkdir(mode=0o700)
            with _run_valkey(task, lock, data, port=0):
                log("created an empty database")
    # Without the manifest, Valkey would start empty and report no error.
    if not (task.data / _MANIFEST).is_file():
        raise DataLoss(
            f"the data of database {name} is incomplete: {task.data / _MANIFEST} is missing; "
            f"run `swarmctl db restore {name} --as NEW_NAME`"
        )
    with _run_valkey(task, lock, task.data, port=task.port) as server:
        while True:
            try:
                info = _read_info(task)
                facts = {
                    VERSION_FACT: info["valkey_version"],
                    SIZE_FACT: str(measure_directory(task.data / APPEND_DIRECTORY)),
                }
                measured = {fact: int(info[field]) for fact, field in _MEASUREMENTS.items()}
                measured["connections_used"] -= 1  # The request for this information is a client too.
                facts |= {fact: str(number) for fact, number in measured.items()}
                facts[CONNECTIONS_FACT] = f"{measured['connections_used']}/{info['maxclients']}"
                warnings = (*find_valkey_warnings(info), *find_activity_warnings(name, measured))
                task.write_status((*find_disk_warnings(task.measure_disk()), *warnings), facts)
            except (SwarmError, OSError) as error:
                # If the failures continue, the stale report becomes an issue.
                log(f"warning: failed to check the server: {error}")
            task.set_ready(is_ready=True)
            server.keep_running(STATUS_INTERVAL_S)


@contextmanager
def _run_valkey(task: ServerTask, lock: int, data: Path, *, port: int) -> Iterator[ServerProcess]:
    """Run a server, and enter the block when it has loaded its data. With port 0, it has only its Unix socket."""
    admin_password, config = secrets.token_hex(32), task.run_directory / "valkey.conf"
    write_atomic(task.run_directory / _ADMIN_PASSWORD_FILE, admin_password.encode())
    wanted = read_configuration(task)
    text = build_valkey_config(task.memory_bytes, _list_hashes(task, wanted), admin_password, _choose_settings(wanted))
    write_atomic(config, text.encode())
    command: tuple[str | Path, ...] = (
        task.runtime / "bin/valkey-server", config, "--dir", data, "--port", str(port),
        "--bind", *(("*", "-::*") if task.settings.has_network else ("127.0.0.1",)),
        "--unixsocket", f"{task.socket_directory}/valkey.sock", "--unixsocketperm", "700",
    )  # fmt: skip  # related arguments share a line
    with ServerProcess(command, (lock, task.run_descriptor)) as server:
        server.wait_until(lambda: _has_loaded(task))
        yield server


def _choose_settings(wanted: TaskConfiguration) -> dict[str, str]:
    return VALKEY_DEFAULTS | select_valid_settings(Engine.VALKEY, wanted.configuration.settings)


def _list_hashes(task: ServerTask, wanted: TaskConfiguration) -> list[str]:
    """Return the hashes of the passwords that applications can use."""
    upcoming, stored = wanted.configuration.next_password_hash, read_text_or_empty(task.volume / _ROTATION_FILE).split()
    return sorted({hash_password(wanted.password), upcoming, *(stored if upcoming in stored else ())} - {""})


def configure(task: ServerTask, old: TaskConfiguration, new: TaskConfiguration) -> None:
    _run_as_admin(task, "config", "set", *(*pair for pair in _choose_settings(new).items()))
    hashes = _list_hashes(task, new)
    # A session doesn't show which password it used, so a leaked one is locked out only if all sessions end.
    ends_sessions = bool({*_list_hashes(task, old)} - {*hashes, old.configuration.next_password_hash})
    if new.configuration.next_password_hash:
        write_atomic(task.volume / _ROTATION_FILE, " ".join(hashes).encode())
    else:
        (task.volume / _ROTATION_FILE).unlink(missing_ok=True)
    for user in _APP_USERS:
        _run_as_admin(task, "acl", "setuser", user, "resetpass", *(f"#{each}" for each in hashes))
        if ends_sessions:
            _run_as_admin(task, "client", "kill", "user", user)


def list_sessions(task: ServerTask) -> str:
    lines = _run_as_admin(task, "client", "list").splitlines()
    clients = (parse_assignments(line.split()) for line in lines)
    return json.dumps(
        [
            {
                "id": int(x["id"]),
                "application": x["name"],
                "age_s": int(x["age"]),
                "idle_s": int(x["idle"]),
                "query": x["cmd"],
            }
            for x in clients
            if x.get("user") in _APP_USERS
        ]
    )


def list_slow_queries(task: ServerTask, *, resets: bool) -> str:
    entries = json.loads(_run_as_admin(task, "--quoted-json", "slowlog", "get", "-1"))
    if resets:
        _run_as_admin(task, "slowlog", "reset")
    slowest = sorted((each for each in entries if "valkey.sock" not in each[4]), key=lambda each: -each[2])[:20]
    return json.dumps([{"total_ms": each[2] / 1000, "query": " ".join(each[3])} for each in slowest])


def end_session(task: ServerTask, session_id: int) -> bool:
    """End a client's session, and return whether it existed."""
    return any(int(_run_as_admin(task, "client", "kill", "id", str(session_id), "user", x)) for x in _APP_USERS)


def _has_loaded(task: ServerTask) -> bool:
    with suppress(Unavailable):
        return _read_info(task)["loading"] == "0"
    return False


def _run_as_admin(task: ServerTask, *arguments: str | Path) -> str:
    return run_tool(
        task.runtime / "bin/valkey-cli", "-e", "-s", f"{task.socket_directory}/valkey.sock", "--user", "admin",
        *arguments,
        variables={"REDISCLI_AUTH": (task.run_directory / _ADMIN_PASSWORD_FILE).read_text()},
        descriptors=(task.run_descriptor,),
    )  # fmt: skip  # related arguments share a line


def _read_info(task: ServerTask) -> dict[str, str]:
    info = dict(line.partition(":")[::2] for line in _run_as_admin(task, "info").splitlines())
    if "valkey_version" not in info:
        raise Unavailable("the server didn't respond to INFO")
    return info


@contextmanager
def _take_snapshot(task: ServerTask) -> Iterator[Path]:
    """Yield a temporary RDB file with everything that was written before the call.

    ``valkey-cli --rdb`` would get the file format of Redis, which can't store all of Valkey's data.
    """
    snapshot = task.data / "dump.rdb"
    with (task.run_directory / "snapshot.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _wait_for_background_writes(task)
        snapshot.unlink(missing_ok=True)
        require_free_space(task, int(_read_info(task)["used_memory_dataset"]), "copy")
        try:
            # The server may have started to rewrite its append-only file, and then saves afterward.
            _run_as_admin(task, "bgsave", "schedule")
            for _ in range(_SNAPSHOT_CHECKS_MAX):
                _wait_for_background_writes(task)
                if snapshot.exists():
                    break
                time.sleep(_SNAPSHOT_CHECK_INTERVAL_S)  # noqa: TID251 - polls Valkey
            else:
                raise Unavailable(f"database {task.settings.name} failed to write a copy of its data; check its log")
            yield snapshot
        finally:
            snapshot.unlink(missing_ok=True)


def _wait_for_background_writes(task: ServerTask) -> None:
    while "1" in map(_read_info(task).get, ("rdb_bgsave_in_progress", "aof_rewrite_in_progress")):
        time.sleep(_SNAPSHOT_CHECK_INTERVAL_S)  # noqa: TID251 - polls Valkey


def export_valkey(task: ServerTask) -> None:
    with _take_snapshot(task) as snapshot:
        file = snapshot.open("rb")
    with file:
        shutil.copyfileobj(file, sys.stdout.buffer)
        sys.stdout.buffer.flush()


def write_consistent_copy(task: ServerTask) -> None:
    with _take_snapshot(task) as snapshot:
        os.replace(snapshot, task.data / _CONSISTENT_COPY)


def remove_consistent_copy(task: ServerTask) -> None:
    (task.data / _CONSISTENT_COPY).unlink(missing_ok=True)
