"""Decides which of a task's files are data, which paths name them, and which retained files exceed the node's limit."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Final

from msgspec import Struct

from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.written_files import WrittenFiles, WrittenPath

SQLITE_HEADER: Final = b"SQLite format 3\0"
JOURNAL_SUFFIXES: Final = ("-wal", "-journal", ".wal", "-shm")
COPIES_MAX: Final = 50
"""The number of tasks of one service whose files are retained."""
DEPENDENCIES: Final = frozenset({".next", ".venv", "dist-packages", "node_modules", "site-packages", "venv"})
_PAGE_BYTES_MIN: Final = 512
_CACHE: Final = re.compile(
    r"__pycache__|staticfiles|configstore|nextjs-nodejs|\.(npm|nuxt|pki|pm2|svelte-kit|turbo|vite|yarn|coverage)"
    r"|\.\w+_history|([\w.]*[._-])?cache(\.db|\.sqlite3?)?(-wal|-journal)?|.*(\.(pid|pyc|tsbuildinfo)|-shm)"
)
_CODE: Final = re.compile(
    r".*\.(py|[cm]?[jt]sx?|go|rb|php|jar|class|dll|so|sh|sql|html?|s?css|map|vue|svelte|ejs|pug|hbs|njk|j2)|package\.json"
)
_BUILD_OUTPUT: Final = re.compile(r"(^|/)(dist|build|out|\.output)/")
_DATA_DIRECTORY: Final = re.compile(r"(^|[/._-])(data|dbs?|files|instance|media|storage|uploads?)/$")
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

    def add_written(self, name: str, content_bytes: int, *, has_database: bool) -> None:
        if is_code(name) and _BUILD_OUTPUT.search(self.prefix) and not _DATA_DIRECTORY.search(self.prefix):
            self.add_shipped(name)  # The start command compiles the application.
            return
        self.has_own_data |= self.prefix.startswith("/") or not (has_database or _DOCUMENT.fullmatch(name))
        self.paths.append(WrittenPath(path=self.prefix + name, has_database=has_database, content_bytes=content_bytes))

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
        self.paths.append(WrittenPath(path=path, is_file=False, has_database=has_database, content_bytes=size))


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


def may_receive(receiver: RetainedRecord, source: RetainedRecord) -> bool:
    """Return whether a task may get another's files: only in the same stack, and never with fewer privileges."""
    if not source.files.stack or receiver.files.stack != source.files.stack:
        return False
    has_access = receiver.files.has_host_access or not source.files.has_host_access
    is_same = receiver.owner.service_id == source.owner.service_id
    return is_same or (has_access and source.owner.secrets <= receiver.owner.secrets)


def rank(files: WrittenFiles) -> tuple[int, float]:
    """Return the sort key that puts the files with the most content first, and of those the oldest."""
    return -files.content_bytes, files.retained_at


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
