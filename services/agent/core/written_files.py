"""Decides which of a task's files are data, which paths name them, and which retained files exceed the node's limit."""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.persistent_paths import Links, get_entry_path, get_links, is_covered
from swarmbus.kit.model.workloads.written_files import WrittenFiles, WrittenPath

SQLITE_HEADER: Final = b"SQLite format 3\0"
JOURNAL_SUFFIXES: Final = ("-wal", "-journal", ".wal", "-shm")
COPIES_MAX: Final = 50
"""The number of tasks of one service whose files are retained."""
DEPENDENCIES: Final = frozenset({".next", ".venv", "dist-packages", "node_modules", "site-packages", "venv"})
_INHERITED_BYTES_MAX: Final = 256 << 20
"""A larger path without a database isn't copied at each restart."""
_PAGE_BYTES_MIN: Final = 512
_CACHE: Final = re.compile(
    r"__pycache__|staticfiles|configstore|nextjs-nodejs|\.(npm|nuxt|pki|pm2|svelte-kit|turbo|vite|yarn|coverage)"
    r"|celerybeat-schedule.*|\.\w+_history|([\w.]*[._-])?cache(\.db|\.sqlite3?)?(-wal|-journal)?|.*(\.(pid|pyc|tsbuildinfo)|-shm)"
)
_CODE: Final = re.compile(
    r".*\.(py|[cm]?[jt]sx?|go|rb|php|jar|class|dll|so|sh|sql|html?|s?css|map|vue|svelte|ejs|pug|hbs|njk|j2)|package\.json"
)
_BUILD_OUTPUT: Final = re.compile(r"(^|/)(dist|build|out|\.output)/")
_DATA_DIRECTORY: Final = re.compile(r"(^|[/._-])(data|dbs?|files|instance|media|storage|uploads?)/$")
_SCRATCH: Final = re.compile(r"(^|/)(\.?te?mp/|logs?/|nohup\.out$)|\.(lock|tmp|log([.-][\d_-]+)?(\.gz)?)$")
_NEVER_SCRATCH: Final = re.compile(r"(^|/)(\d+\.log$|(files|media|uploads?)/|te?mp/(data|dbs?|storage)/)")
"""LevelDB has its newest rows in a numbered log, and an upload can have any name."""
_DOCUMENT: Final = re.compile(r"\..*|.*\.(json|ya?ml|toml|ini|cfg|conf|log)")
_PLACEHOLDER: Final = re.compile(r"\.(git)?keep|\.gitignore|README(\.\w+)?")
_SIGNATURES: Final = (
    (0, SQLITE_HEADER),
    (0, b"H:2,"),
    (8, b"DUCK"),
    (16, b"\xed\xda\x0c\xed"),
    (16, b"\xde\xc0\xef\xbe"),
)
"""The offsets and magic numbers of SQLite, H2, DuckDB, bbolt, and LMDB."""


def is_cache(name: str) -> bool:
    return name in DEPENDENCIES or bool(_CACHE.fullmatch(name))


def is_code(name: str) -> bool:
    return bool(_CODE.fullmatch(name))


def is_database(name: str, head: bytes) -> bool:
    """Return whether a file with these first bytes is a database. NeDB has a line of JSON for each document."""
    is_nedb = name.endswith((".db", ".nedb")) and head.startswith(b'{"')
    return is_nedb or any(head.startswith(magic, offset) for offset, magic in _SIGNATURES)


def is_database_directory(names: Collection[str]) -> bool:
    """Return whether files form one database: LevelDB (as in PouchDB), RocksDB, Badger, PGlite, or MongoDB."""
    is_leveldb = "CURRENT" in names and any(each.startswith("MANIFEST-") for each in names)
    return is_leveldb or any(each in names for each in ("KEYREGISTRY", "PG_VERSION", "WiredTiger"))


def apply_sqlite_log(database: bytes, log: bytes) -> bytes:
    """Return a SQLite database with the pages of its write-ahead log, which can have many versions of each."""
    if (size := int.from_bytes(log[8:12])) < _PAGE_BYTES_MIN:
        return database
    pages = {1 + start // size: database[start : start + size] for start in range(0, len(database), size)}
    for start in range(32, len(log), 24 + size):
        if log[start + 8 : start + 16] == log[16:24]:  # A frame with another salt is from before a checkpoint.
            pages[int.from_bytes(log[start : start + 4])] = log[start + 24 : start + 24 + size]
    return b"".join(pages.values())


def is_journal(name: str, names: Collection[str]) -> bool:
    return any(name.endswith(each) and name.removesuffix(each) in names for each in JOURNAL_SUFFIXES)


class DirectorySummary(Struct):
    """Collects what a directory and its subdirectories contain. ``prefix`` is its path, with a final slash."""

    prefix: str
    has_code: bool = False
    has_shipped_files: bool = False
    has_own_data: bool = False
    """Whether a written file suggests that others with new names will follow, as uploads do."""
    paths: list[WrittenPath] = []

    def add_shipped(self, name: str, *, is_executable: bool = False) -> None:
        self.has_code |= is_code(name) or name in DEPENDENCIES or (is_executable and "." not in name)
        self.has_shipped_files |= not _PLACEHOLDER.fullmatch(name)

    def add_written(
        self, name: str, content_bytes: int, size_bytes: int, *, has_database: bool, is_generated: bool
    ) -> None:
        if is_code(name) and _BUILD_OUTPUT.search(self.prefix) and not _DATA_DIRECTORY.search(self.prefix):
            self.add_shipped(name)  # The start command compiles the application.
            return
        path = self.prefix + name
        if not has_database and (is_generated or _SCRATCH.search(path)) and not _NEVER_SCRATCH.search(path):
            self.paths.append(WrittenPath(path=path, size_bytes=size_bytes, is_scratch=True))
            return
        self.has_own_data |= self.prefix.startswith("/") or not (has_database or _DOCUMENT.fullmatch(name))
        self.paths.append(
            WrittenPath(path=path, has_database=has_database, content_bytes=content_bytes, size_bytes=size_bytes)
        )

    def add_directory(self, child: DirectorySummary, *, is_changed: bool, is_one_database: bool) -> None:
        """Add a subdirectory as one path, unless a volume in its place would hide files that deployments update."""
        self.has_code |= child.has_code
        self.has_shipped_files |= child.has_shipped_files
        is_for_data = bool(_DATA_DIRECTORY.search(child.prefix))
        is_whole = is_for_data or is_one_database or child.has_own_data or not child.has_shipped_files
        is_used = bool(child.paths) or (is_changed and is_for_data and not child.has_shipped_files)
        if child.has_code or not is_whole or not is_used:
            self.paths += child.paths
            return
        has_database = is_one_database or any(each.has_database for each in child.paths)
        size = sum(each.content_bytes for each in child.paths)
        path = child.prefix.removesuffix("/")
        is_scratch = bool(child.paths) and not has_database and all(each.is_scratch for each in child.paths)
        self.paths.append(
            WrittenPath(
                path=path,
                is_file=False,
                has_database=has_database,
                content_bytes=size or int(has_database),
                size_bytes=sum(each.size_bytes for each in child.paths),
                is_scratch=is_scratch,
            )
        )


class Owner(Value, frozen=True, kw_only=True):
    """The service that wrote files, and what it could have copied into them."""

    service_id: str = ""
    secrets: frozenset[str] = frozenset()


class RetainedRecord(Value, frozen=True, kw_only=True):
    """The stored description of one task's retained files."""

    files: WrittenFiles
    owner: Owner = Owner()
    disk_bytes: int = 0
    lifetime_s: float = 0.0
    moves: tuple[str, ...] = ()
    """The IDs of the finished moves."""
    lineage: str = ""
    """The result of ``compute_lineage``."""


def compute_lineage(task: Task, spec: TaskSpec, *, has_host_access: bool) -> str:
    """Return a value that the tasks of one slot share while their code and access stay the same."""
    own = spec.container
    access = (has_host_access, own.user, own.mounts, own.secrets, own.configs, spec.networks)
    identity = (task.service_id, task.slot, spec.driver, own.image, get_links(spec), access)
    return hashlib.sha256(msgspec.json.encode(identity, order="sorted")).hexdigest()


def select_inherited(records: Collection[RetainedRecord], lineage: str, links: Links) -> WrittenFiles | None:
    """Return a task's initial files: the database of its slot's last task, and the files that its rows may refer to."""
    own = (x for x in records if x.lineage == lineage and x.files.database_bytes and x.files.expires_at)
    last = max(own, key=lambda each: each.files.retained_at, default=None)
    if last is None or last.moves or last.files.problem:
        return None
    # The task's command deletes whatever is in the place of a link. A "?" may stand for an invalid byte.
    linked = [posixpath.normpath(f"{links.directory}/{get_entry_path(each)}") for each in links.entries]
    paths = (x for x in last.files.missing_paths if x.has_database or x.content_bytes <= _INHERITED_BYTES_MAX)
    return replace(last.files, paths=tuple(x for x in paths if "?" not in x.path and not is_covered(x.path, linked)))


def may_receive(receiver: RetainedRecord, source: RetainedRecord) -> bool:
    """Return whether a task may get another's files: only in the same stack, and never with fewer privileges."""
    if not source.files.stack or receiver.files.stack != source.files.stack:
        return False
    has_access = receiver.files.has_host_access or not source.files.has_host_access
    is_same = receiver.owner.service_id == source.owner.service_id
    return is_same or (has_access and source.owner.secrets <= receiver.owner.secrets)


def rank(files: WrittenFiles) -> tuple[int, int, float]:
    """Return the sort key that puts the largest database first, then the most content, and then the oldest files."""
    return -files.database_bytes, -files.content_bytes, files.retained_at


def select_excess(records: Collection[RetainedRecord], bytes_max: int) -> Iterator[RetainedRecord]:
    """Yield the records that don't fit. Stacks take turns, and each one starts with its most valuable files.

    Those include the files of each service's longest task, which the logs of a crash loop could otherwise outweigh.
    """
    longest = {
        x.files.service_name: x.files.id for x in sorted(records, key=lambda x: (x.lifetime_s, x.files.content_bytes))
    }
    by_stack, by_service, queue = Counter[str](), Counter[str](), []
    for record in sorted(records, key=lambda x: (longest[x.files.service_name] != x.files.id, rank(x.files))):
        by_service[record.files.service_name] += 1
        if record.disk_bytes > bytes_max or by_service[record.files.service_name] > COPIES_MAX:
            yield record
        else:
            by_stack[record.files.stack] += record.disk_bytes
            queue.append((by_stack[record.files.stack], record))
    for _, record in sorted(queue, key=lambda each: each[0]):
        if record.disk_bytes > bytes_max:
            yield record
        else:
            bytes_max -= record.disk_bytes
