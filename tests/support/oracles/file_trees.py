"""Random file trees for tests of volume moves and restores, and a comparison that shares no code with the product.

    with scratch_directory() as scratch:
        with unprivileged():  # optional
            generate_tree(scratch / "source", random.Random(seed))
            copy(scratch / "source", scratch / "copy")
        assert tree_differences(scratch / "source", scratch / "copy") == []

A tree depends only on the seed and on whether the caller is root. Symbolic links in it are never followed, and point
only to paths inside the tree or to paths that don't exist.
"""

from __future__ import annotations

import os
import random
import shutil
import stat
import struct
import subprocess
import tempfile
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

UNPRIVILEGED_ID = 65534
FEATURES = frozenset({"hard links", "sparse", "xattrs", "acls", "odd names", "unreadable", "fifos", "sockets", "root"})
"""Optional contents of a tree. "root" adds other owners, device nodes, and trusted attributes if the caller is root."""
NAMES = (b"a", b"b", b"a.own", b"data", b"log", b"tree", b"lost+found", b".hidden", b"A")
ODD_NAMES = (b"-rf", b"new\nline", b" space ", b"\xff\xfe", "é✓".encode(), b"*?[", b"back\\slash", b"...", b"n" * 255)
SIZES = (0, 1, 100, 4096, 65535, 65536, 65537, 200_000, (1 << 20) + 1)
ALLOCATION_SLACK_BYTES = 128 * 1024
"""How much more disk space the copy of a sparse file may take."""


def seeds(first: int, default_count: int) -> range:
    """Return the seeds to test. SWARMBUS_TREE_SEEDS=N runs N seeds."""
    return range(first, first + int(os.environ.get("SWARMBUS_TREE_SEEDS", default_count)))


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Create a directory that ``unprivileged`` code can use, and remove it even if it holds read-only directories."""
    scratch = Path(tempfile.mkdtemp(prefix="sb-tree-"))
    try:
        if os.geteuid() == 0:
            os.chown(scratch, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
        yield scratch
    finally:
        subprocess.run(["chmod", "-R", "u+rwX", scratch], check=False)
        subprocess.run(["rm", "-rf", "--one-file-system", scratch], check=True)


@contextmanager
def unprivileged() -> Iterator[None]:
    """Run all threads of this process as an ordinary user. Does nothing unless the caller is root."""
    if os.geteuid() != 0:
        yield
        return
    groups, gid = os.getgroups(), os.getegid()
    os.setgroups([])
    os.setegid(UNPRIVILEGED_ID)
    os.seteuid(UNPRIVILEGED_ID)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)


# -- generation


def generate_tree(top: Path, rng: random.Random, *, steps: int = 80, features: Collection[str] = FEATURES) -> None:
    """Create a directory and fill it."""
    top.mkdir(exist_ok=True)
    change_tree(top, rng, steps=steps, features=features)


def change_tree(top: Path, rng: random.Random, *, steps: int = 20, features: Collection[str] = FEATURES) -> None:
    """Create, modify, rename, and remove random entries. Steps that the kernel rejects are skipped."""
    editor = _Editor(os.fsencode(top), rng, features)
    for _ in range(steps):
        editor.step()


@contextmanager
def concurrent_writer(top: Path, rng: random.Random, *, features: Collection[str] = FEATURES) -> Iterator[None]:
    """Change a tree from another thread until the block exits. The seed fixes the changes, but not their number."""
    editor, stop = _Editor(os.fsencode(top), random.Random(rng.random()), features), threading.Event()

    def write() -> None:
        while not stop.wait(0.001):
            editor.step()

    thread = threading.Thread(target=write, name="concurrent writer")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def acl(uid: int, permissions: int) -> bytes:
    """Return the value of a ``system.posix_acl_*`` attribute that grants permissions to one more user."""
    no_id = 0xFFFFFFFF
    entries = ((1, 7, no_id), (2, permissions, uid), (4, 5, no_id), (16, 7, no_id), (32, 0, no_id))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


class _Editor:
    def __init__(self, top: bytes, rng: random.Random, features: Collection[str]) -> None:
        assert set(features) <= FEATURES
        self._top, self._rng = top, rng
        self._names = NAMES + (ODD_NAMES if "odd names" in features else ())
        self._modes = [0o755, 0o700, 0o555, 0o500, 0o2775, 0o1777, 0o4755]
        self._file_modes = [0o644, 0o600, 0o444, 0o400]
        if "unreadable" in features:
            self._modes += [0o000, 0o300, 0o600, 0o100]
        self._entries: list[tuple[bytes, int]] = []
        self._steps: list[Callable[[], object]] = [
            *[self._write] * 5,
            *[lambda: os.mkdir(self._new())] * 3,
            *[self._chmod, self._patch] * 2,
            self._set_time,
            self._remove,
            lambda: os.truncate(self._pick(stat.S_IFREG), rng.choice(SIZES)),
            lambda: os.symlink(rng.choice((b".", b"a", b"/nonexistent/x", rng.choice(self._names))), self._new()),
            lambda: os.rename(self._pick(), self._new()),
        ]
        optional: dict[str, list[Callable[[], object]]] = {
            "hard links": [
                lambda: os.link(self._pick(stat.S_IFREG), self._new()),
                lambda: os.link(self._pick(), self._new(), follow_symlinks=False),
            ],
            "sparse": [self._write_sparse],
            "xattrs": [lambda: self._set_xattr("user.")],
            "acls": [self._set_acl],
            "fifos": [lambda: os.mkfifo(self._new())],
            "sockets": [lambda: os.mknod(self._new(), stat.S_IFSOCK | 0o600)],
            "root": [self._chown, self._make_device, lambda: self._set_xattr("trusted.")] if os.geteuid() == 0 else [],
        }
        self._steps += [step for feature in sorted(features) for step in optional.get(feature, ())]

    def step(self) -> None:
        self._entries = [(path, stat.S_IFMT(status.st_mode)) for path, status in _walk(self._top)]
        with suppress(OSError, IndexError):  # IndexError: the tree has no entry of the required type
            self._rng.choice(self._steps)()

    def _pick(self, *types: int) -> bytes:
        return self._rng.choice([path for path, kind in self._entries[1:] if not types or kind in types])

    def _new(self) -> bytes:
        parent = self._rng.choice([path for path, kind in self._entries if kind == stat.S_IFDIR])
        return os.path.join(parent, self._rng.choice(self._names))

    def _write(self) -> None:
        with open(self._new(), "xb") as file:
            file.write(self._rng.randbytes(self._rng.choice(SIZES)))

    def _write_sparse(self) -> None:
        size = self._rng.randrange(1 << 20, 6 << 20)
        with open(self._new(), "xb") as file:
            file.truncate(size)
            for _ in range(self._rng.randrange(6)):
                os.pwrite(file.fileno(), self._rng.randbytes(self._rng.choice(SIZES[:6])), self._rng.randrange(size))

    def _patch(self) -> None:
        """Overwrite part of a file and restore its modification time, so that only the content shows the change."""
        path = self._pick(stat.S_IFREG)
        status, size = os.stat(path), self._rng.choice(SIZES[1:-1])
        with open(path, "r+b") as file:
            file.seek(self._rng.randrange(status.st_size + 1))
            file.write(self._rng.choice((self._rng.randbytes, bytes))(size))
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))

    def _remove(self) -> None:
        path = self._pick()
        (shutil.rmtree if stat.S_ISDIR(os.lstat(path).st_mode) else os.unlink)(path)

    def _chmod(self) -> None:
        path = self._pick(stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO)
        os.chmod(path, self._rng.choice(self._modes + ([] if os.path.isdir(path) else self._file_modes * 2)))

    def _set_time(self) -> None:
        moment_ns = self._rng.randrange(2 * 10**18)
        os.utime(self._pick(), ns=(moment_ns, moment_ns), follow_symlinks=False)

    def _set_xattr(self, prefix: str) -> None:
        name, value = prefix + self._rng.choice("xyz"), self._rng.randbytes(self._rng.choice((0, 5, 200)))
        os.setxattr(self._pick(stat.S_IFREG, stat.S_IFDIR), name, value)

    def _set_acl(self) -> None:
        name = f"system.posix_acl_{self._rng.choice(('access', 'default'))}"
        os.setxattr(self._pick(stat.S_IFREG, stat.S_IFDIR), name, acl(1234, self._rng.randrange(8)))

    def _chown(self) -> None:
        os.lchown(self._pick(), self._rng.choice((0, 1234, UNPRIVILEGED_ID)), self._rng.choice((0, 4321)))

    def _make_device(self) -> None:
        """Create an overlayfs whiteout, or a node with a major number that is reserved for local use."""
        kind, device = self._rng.choice(((stat.S_IFCHR, 0), (stat.S_IFBLK, os.makedev(60, 7))))
        os.mknod(self._new(), kind | 0o600, device)


def _walk(
    path: bytes, visit: Callable[[bytes, os.stat_result], None] | None = None
) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield a path and everything below it that is accessible. ``visit`` runs before a directory is listed."""
    with suppress(PermissionError):
        status = os.lstat(path)
        if visit is not None:
            visit(path, status)
        yield path, status
        for name in sorted(os.listdir(path)) if stat.S_ISDIR(status.st_mode) else ():
            yield from _walk(os.path.join(path, name), visit)


# -- comparison


def tree_differences(source: Path, copy: Path, *, holes: bool = True) -> list[str]:
    """Return the differences between two trees on disk, or an empty list.

    Compares names, types, content, modes, owners, modification times, link targets, hard links, device numbers, extended
    attributes, and ACLs with rsync, or with GNU tar if rsync isn't installed. With ``holes``, the copy of a sparse file
    must be sparse too.
    """
    with _readable(source) as originals, _readable(copy) as copies:
        found = [f"only in one tree: {path!r}" for path in sorted(originals.keys() ^ copies.keys())]
        for path in sorted(originals.keys() & copies.keys()):
            old, new = originals[path], copies[path]
            found += [
                f"{field} of {path!r}: {getattr(old, field)} != {getattr(new, field)}"
                for field in ("st_mode", "st_mtime_ns", "st_rdev")
                if getattr(old, field) != getattr(new, field)
            ]
            is_sparse = stat.S_ISREG(old.st_mode) and old.st_blocks * 512 < old.st_size
            if holes and is_sparse and (new.st_blocks - old.st_blocks) * 512 > ALLOCATION_SLACK_BYTES:
                found.append(f"{path!r} takes {new.st_blocks} sectors instead of {old.st_blocks}")
        if shutil.which("rsync"):
            # rsync reports missing hard links but not extra ones, so it runs in both directions.
            return found + _rsync(source, copy) + _rsync(copy, source)
        return found + ([] if _tar(source) == _tar(copy) else ["the tar archives of the trees differ"])


def read_link_targets(top: Path) -> dict[bytes, bytes]:
    """Return the target of each symbolic link in a tree, by its relative path."""
    with _readable(top) as statuses:
        links = (path for path, status in statuses.items() if stat.S_ISLNK(status.st_mode))
        return {path: os.readlink(os.fsencode(top) + path) for path in links}


@contextmanager
def _readable(top: Path) -> Iterator[dict[bytes, os.stat_result]]:
    """Give an ordinary user access to a whole tree temporarily. Yields the original status of each relative path."""
    changed: list[tuple[bytes, int]] = []

    def unlock(path: bytes, status: os.stat_result) -> None:
        needed = {stat.S_IFDIR: 0o500, stat.S_IFREG: 0o400}.get(stat.S_IFMT(status.st_mode), 0)
        if os.geteuid() != 0 and status.st_mode & needed != needed:
            changed.append((path, stat.S_IMODE(status.st_mode)))
            os.chmod(path, changed[-1][1] | needed)

    root = os.fsencode(top)
    try:
        yield {path[len(root) :]: status for path, status in _walk(root, unlock)}
    finally:
        for path, mode in reversed(changed):
            os.chmod(path, mode)


def _rsync(source: Path, copy: Path) -> list[str]:
    options = ("-aHAX", "--dry-run", "--checksum", "--delete", "--itemize-changes", "--numeric-ids", "--super")
    done = subprocess.run(["rsync", *options, f"{source}/", f"{copy}/"], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    return [f"rsync: {line}" for line in done.stdout.decode(errors="replace").splitlines()]


def _tar(top: Path) -> bytes:
    headers = "--pax-option=exthdr.name=header,delete=atime,delete=ctime"
    options = ("--format=posix", "--sort=name", "--numeric-owner", "--acls", "--xattrs", "--xattrs-exclude=system.*")
    return subprocess.run(["tar", "-c", headers, *options, "-C", top, "."], capture_output=True, check=True).stdout
