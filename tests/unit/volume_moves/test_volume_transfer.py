"""Tests for moving a volume while it is being written to. The final copy must be identical."""

from __future__ import annotations

import mmap
import os
import random
import resource
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import BinaryIO, cast

import pytest

from swarmbus.addons.file_trees import DEPTH_MAX, walk
from swarmbus.features.volume_moves.programs.entry_points import send_volume, serve_connection
from swarmbus.features.volume_moves.programs.protocol import (
    BLOCK_BYTES,
    RECEIVER,
    SENDER,
    VERSION,
    Answer,
    Create,
    File,
    Frame,
    Greeting,
    Offer,
    PassEnd,
    Present,
    Ready,
    Refused,
    VolumeDirectoryEntry,
    compute_auth_hmac,
    receive_frame,
    send_frame,
)
from swarmbus.features.volume_moves.programs.receiver import VolumeReceiver
from swarmbus.features.volume_moves.programs.sender import VolumeSender
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from tests.support.components.volume_transfer import SECRET, Connection, move, receiving, send_pass, sending
from tests.support.oracles.file_trees import scratch_directory, unprivileged
from tests.support.waiting import wait_until


def handshake(connection: Connection, secret: str = SECRET, *, is_last: bool = False, version: int = VERSION) -> None:
    """Perform the sender's handshake manually."""
    send_frame(connection.stream, Greeting(b"salt"))
    connection.stream.flush()
    reply = receive_frame(connection.stream)
    assert isinstance(reply, Answer)
    proof = compute_auth_hmac(secret, SENDER, b"salt", reply.salt)
    send_frame(connection.stream, Offer(proof=proof, is_last=is_last, version=version))
    connection.stream.flush()


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "source").mkdir()
    return tmp_path / "source"


@pytest.fixture
def destination(tmp_path: Path) -> Path:
    return tmp_path / "target" / "data"


@pytest.fixture
def target(destination: Path) -> Iterator[VolumeReceiver]:
    with receiving(destination) as receiver:
        yield receiver


def snapshot_tree(top: Path) -> dict[Path, object]:
    """Return every attribute that can differ between two copies, including hard links."""
    names: dict[int, Path] = {}
    return {
        path.relative_to(top): (
            (found := path.lstat()).st_mode,
            found.st_uid,
            found.st_gid,
            found.st_mtime_ns,
            os.listxattr(path, follow_symlinks=False),
            names.setdefault(found.st_ino, path.relative_to(top)),
            os.readlink(path) if stat.S_ISLNK(found.st_mode) else None,
            path.read_bytes() if stat.S_ISREG(found.st_mode) else None,
        )
        for path in sorted([top, *top.rglob("*")])
    }


def mutate_randomly(rng: random.Random, top: Path) -> None:
    """Apply a random file operation, which may be invalid, as a real application might."""
    names = [top / f"{name}" for name in ("a", "b", "c", "d/e", "d/f", "g")]
    path, other = rng.choice(names), rng.choice(names)
    operations: list[Callable[[], object]] = [
        path.mkdir,
        path.unlink,
        path.rmdir,
        lambda: path.write_bytes(rng.randbytes(rng.randrange(4 * BLOCK_BYTES))),
        lambda: path.write_bytes(rng.randbytes(rng.randrange(4 * BLOCK_BYTES))),
        lambda: _patch(path, rng.randrange(path.stat().st_size), b"some new words"),
        lambda: _patch(path, rng.randrange(path.stat().st_size), bytes(BLOCK_BYTES)),
        lambda: os.truncate(path, path.stat().st_size + rng.randrange(3 * BLOCK_BYTES)),
        lambda: os.truncate(path, rng.randrange(path.stat().st_size + 1)),
        lambda: other.hardlink_to(path),
        lambda: path.symlink_to(other),
        lambda: path.rename(other),
    ]
    with suppress(OSError, ValueError):
        rng.choice(operations)()


def _patch(path: Path, at: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


@pytest.mark.parametrize("replaces", [False, True])
def test_old_copy_is_retained_until_new_copy_is_complete(tmp_path: Path, replaces: bool) -> None:
    source, target_dir = tmp_path / "source", tmp_path / "target" / "data"
    for top, text in ((source, "new"), (target_dir, "old")):
        top.mkdir(parents=True)
        (top / "a").write_text(text)
    receiver = VolumeReceiver(target_dir, SECRET, replaces=replaces)
    receiver.create_staging_directory()
    for is_last in (False, True):
        connection = Connection(receiver)
        try:
            sender = VolumeSender(str(source), connection.stream)
            if not replaces:
                with pytest.raises(FailedPrecondition, match="volume data already exists"):
                    sender.perform_handshake(SECRET, is_last=is_last)
                continue
            sender.perform_handshake(SECRET, is_last=is_last)
            assert (target_dir / "a").read_text() == "old"
            sender.send_pass(is_last=is_last)
        finally:
            connection.close()
    receiver.remove_staging_and_old_copy()
    assert (target_dir / "a").read_text() == ("new" if replaces else "old")
    assert [path for path in tmp_path.rglob("a") if path.parent not in {source, target_dir}] == []


def test_volume_move_copies_write_that_changes_no_timestamp(
    source: Path, destination: Path, target: VolumeReceiver
) -> None:
    """Only the first write to a mapped page updates the file's times. Coarse timestamps have the same effect."""
    (source / "a").write_bytes(b"one")
    with (source / "a").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:] = b"two"
        send_pass(source, target, is_last=False)
        mapping[:] = b"new"
    send_pass(source, target, is_last=True)
    assert (destination / "a").read_bytes() == b"new"


@pytest.mark.parametrize("seed", range(20))
def test_copy_matches_source_after_random_writes_between_passes(
    tmp_path: Path, target: VolumeReceiver, seed: int
) -> None:
    rng, source = random.Random(seed), tmp_path / "source"
    (source / "d").mkdir(parents=True)
    for _ in range(4):
        connection = Connection(target)
        try:
            sender = VolumeSender(str(source), connection.stream)
            sender.perform_handshake(SECRET, is_last=False)
            for _ in range(rng.randrange(1, 4)):
                for _ in range(rng.randrange(12)):
                    mutate_randomly(rng, source)
                sender.send_pass(is_last=False)
        finally:
            connection.close()
    for _ in range(rng.randrange(12)):
        mutate_randomly(rng, source)
    connection = Connection(target)
    try:
        sender = VolumeSender(str(source), connection.stream)
        sender.perform_handshake(SECRET, is_last=True)
        sender.send_pass(is_last=True)
    finally:
        connection.close()
    assert target.is_done
    assert snapshot_tree(tmp_path / "target" / "data") == snapshot_tree(source)


def test_later_copy_pass_sends_only_changed_blocks(tmp_path: Path, target: VolumeReceiver) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "table").write_bytes(os.urandom(100 * BLOCK_BYTES))
    connection = Connection(target)
    try:
        sender = VolumeSender(str(source), connection.stream)
        sender.perform_handshake(SECRET, is_last=False)
        assert sender.send_pass(is_last=False).sent_bytes == 100 * BLOCK_BYTES
        _patch(source / "table", 50 * BLOCK_BYTES, b"too long to equal the random bytes")
        os.utime(source / "table", (1, 1))  # An early pass misses a write within the timestamp resolution.
        assert sender.send_pass(is_last=False).sent_bytes == BLOCK_BYTES
    finally:
        connection.close()
    connection = Connection(target)
    try:
        sender = VolumeSender(str(source), connection.stream)
        sender.perform_handshake(SECRET, is_last=True)
        assert sender.send_pass(is_last=True).sent_bytes == 0, (
            "a new sender must skip data that the receiver already has"
        )
    finally:
        connection.close()


def test_interrupted_move_leaves_no_volume_directory(tmp_path: Path, target: VolumeReceiver) -> None:
    connection = Connection(target)
    handshake(connection, is_last=True)
    send_frame(connection.stream, File((1, 2), 100, is_sparse=False))
    connection.stream.flush()
    connection.close()
    assert isinstance(connection.error, ConnectionError)
    target.remove_staging_and_old_copy()
    assert list((tmp_path / "target").iterdir()) == []


def test_receiver_sends_heartbeats(target: VolumeReceiver) -> None:
    connection = Connection(target)
    handshake(connection, is_last=True)
    assert isinstance(receive_frame(connection.stream), Ready)
    assert isinstance(receive_frame(connection.stream), Present)
    connection.close()


def test_receiver_disconnects_sender_with_wrong_secret(target: VolumeReceiver) -> None:
    connection = Connection(target)
    handshake(connection, secret="open barley")
    with pytest.raises(ConnectionError):
        receive_frame(connection.stream)
    connection.close()


def test_receiver_rejects_reflected_and_replayed_proofs(target: VolumeReceiver) -> None:
    earlier = None
    for _ in range(2):
        with closing(Connection(target)) as connection:
            send_frame(connection.stream, Greeting(b"salt"))
            connection.stream.flush()
            reply = receive_frame(connection.stream)
            send_frame(connection.stream, Offer(proof=earlier or reply.proof, version=VERSION))
            connection.stream.flush()
            with pytest.raises(ConnectionError):
                receive_frame(connection.stream)
        earlier = compute_auth_hmac(SECRET, SENDER, b"salt", reply.salt)


def test_sender_rejects_receiver_of_another_move(source: Path, target: VolumeReceiver) -> None:
    with closing(Connection(target)) as connection, pytest.raises(FailedPrecondition, match="another process"):
        VolumeSender(str(source), connection.stream).perform_handshake("open barley", is_last=True)


def test_volume_that_appears_during_final_pass_is_not_replaced(
    source: Path, destination: Path, target: VolumeReceiver
) -> None:
    with sending(source, target, is_last=True) as sender:
        (destination / "other").mkdir(parents=True)
        with pytest.raises(FailedPrecondition, match="was created during the move"):
            sender.send_pass(is_last=True)
    target.remove_staging_and_old_copy()
    assert os.listdir(destination) == ["other"]


def test_sender_reveals_no_data_or_secret_to_unauthenticated_peer(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("the data")
    near, far = socket.socketpair()
    with near, far, near.makefile("rwb") as stream:
        far.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        with pytest.raises(FailedPrecondition, match="another process on this node is listening"):
            VolumeSender(str(tmp_path), cast("BinaryIO", stream)).perform_handshake(SECRET, is_last=True)
        assert len(far.recv(1 << 16)) < 64, "only a greeting may be sent"


def create(depth: int, name: bytes, mode: int, **fields: object) -> Create:
    return Create(VolumeDirectoryEntry(depth, name, mode=mode | 0o700, owner=(os.getuid(), os.getgid()), **fields))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "frames",
    [
        [create(1, b"/nonexistent/x", stat.S_IFREG)],
        [create(1, b"../x", stat.S_IFREG)],
        [create(1, b"a/../../x", stat.S_IFREG)],
        [create(1, b"..", stat.S_IFDIR)],
        [create(0, b"x", stat.S_IFDIR)],
        [create(1, b"out", stat.S_IFLNK, link_target=b"../../.."), create(2, b"x", stat.S_IFREG)],
        [create(1, b"out", stat.S_IFLNK, link_target=b"../../.."), create(1, b"out/x", stat.S_IFREG)],
        [create(1, b"unknown type", 0o170000)],
        [create(1, b"x", 0, same_as=7)],
        [Create(create(1, b"x", stat.S_IFREG).entry, file=(1, 2))],
        [Ready()],
    ],
)
def test_receiver_rejects_writes_outside_volume(target: VolumeReceiver, tmp_path: Path, frames: list[Frame]) -> None:
    connection = Connection(target)
    try:
        handshake(connection)
        assert isinstance(receive_frame(connection.stream), Ready)
        for each in (create(0, b"", stat.S_IFDIR), *frames, PassEnd()):
            send_frame(connection.stream, each)
        connection.stream.flush()
        assert isinstance(receive_frame(connection.stream), Refused)
    finally:
        connection.close()
    assert isinstance(connection.error, DataLoss)
    assert os.listdir(tmp_path) == ["target"]


def test_existing_volume_is_not_overwritten(tmp_path: Path, target: VolumeReceiver) -> None:
    (tmp_path / "target" / "data").mkdir()
    (tmp_path / "target" / "data" / "old").touch()
    connection = Connection(target)
    with pytest.raises(FailedPrecondition, match="volume data already exists"):
        VolumeSender(str(tmp_path), connection.stream).perform_handshake(SECRET, is_last=False)
    connection.close()


# -- verification


def staged_file(destination: Path) -> Path:
    [path] = destination.parent.glob(".arriving-data/files/*")
    return path


@pytest.mark.parametrize("damage", [b"PRECIOUS", bytes(8), b""])
def test_move_fails_when_copy_is_damaged_on_disk(
    source: Path, destination: Path, target: VolumeReceiver, damage: bytes
) -> None:
    (source / "a").write_bytes(b"precious")
    send_pass(source, target, is_last=False)
    staged_file(destination).write_bytes(damage)
    with pytest.raises(FailedPrecondition, match="verification failed: 'a' differs from the source in its content"):
        send_pass(source, target, is_last=True)
    assert not destination.exists()


def test_move_fails_when_copied_file_is_missing(source: Path, destination: Path, target: VolumeReceiver) -> None:
    (source / "a").write_bytes(b"precious")
    send_pass(source, target, is_last=False)
    staged_file(destination).unlink()
    with pytest.raises(FailedPrecondition, match="verification failed"):
        send_pass(source, target, is_last=True)
    assert not destination.exists()


class FlushHook:
    """A stream that calls a function whenever the sender is about to wait for the receiver."""

    def __init__(self, stream: BinaryIO) -> None:
        self.read, self.write, self._flush = stream.read, stream.write, stream.flush
        self.on_flush: Callable[[], object] = lambda: None

    def flush(self) -> None:
        self.on_flush()
        self._flush()


def test_volume_move_fails_when_source_changes_during_final_copy_pass(
    source: Path, destination: Path, target: VolumeReceiver
) -> None:
    (source / "a").write_text("one")
    connection = Connection(target)
    stream = FlushHook(connection.stream)
    sender = VolumeSender(str(source), cast("BinaryIO", stream))
    sender.perform_handshake(SECRET, is_last=True)
    stream.on_flush = lambda: (source / "a").write_text("a late write")
    with pytest.raises(FailedPrecondition, match="the volume changed after its tasks stopped"):
        sender.send_pass(is_last=True)
    connection.close()
    assert not destination.exists()


# -- links


@pytest.mark.parametrize("sibling", ["file", "symlink"])
def test_resending_hard_linked_file_does_not_overwrite_other_files(
    tmp_path: Path, source: Path, destination: Path, target: VolumeReceiver, sibling: str
) -> None:
    (source / "a").write_text("one")
    (source / "b").hardlink_to(source / "a")
    if sibling == "symlink":
        (source / "a.own").symlink_to(tmp_path / "outside")
    (source / "a.own").write_text("precious")
    send_pass(source, target, is_last=False)
    (source / "a").write_text("one two")
    send_pass(source, target, is_last=True)
    assert (destination / "a.own").read_text() == "precious"
    assert snapshot_tree(destination) == snapshot_tree(source)


@pytest.mark.parametrize("swap_after", [b"", b"dir", b"dir/a"])
def test_volume_scan_does_not_escape_when_directory_is_replaced_by_symlink(
    tmp_path: Path, source: Path, swap_after: bytes
) -> None:
    for directory, text in ((source / "dir", "inside"), (tmp_path / "outside", "outside")):
        directory.mkdir()
        for name in "ab":
            (directory / name).write_text(text)
    contents = []
    for inode in walk(source, at_rest=False):
        if inode.path == swap_after:
            (source / "dir").rename(source / "renamed")
            (source / "dir").symlink_to(tmp_path / "outside")
        if inode.is_first_link_to_regular_file and (descriptor := inode.open()) is not None:
            with open(descriptor) as file:
                contents.append(file.read())
    assert contents == ["inside", "inside"]


def test_move_follows_symlink_when_volume_directory_is_symlink(tmp_path: Path, source: Path, destination: Path) -> None:
    (source / "a").write_text("on another disk")
    (tmp_path / "link").symlink_to(source)
    move(tmp_path / "link", destination)
    assert snapshot_tree(destination) == snapshot_tree(source)


# -- preserved attributes


def test_volume_move_without_root_preserves_read_only_and_unreadable_files() -> None:
    modes = {"closed/unreadable": 0o000, "closed": 0o000, "listed/git-object": 0o444, "listed": 0o400, ".": 0o555}
    with scratch_directory() as scratch, unprivileged():
        for top in (scratch / "source", scratch / "data"):
            for name in ("closed/unreadable", "listed/git-object"):
                (top / name).parent.mkdir(parents=True)
                (top / name).write_text(top.name)
            for name, mode in modes.items():
                (top / name).chmod(mode)
        move(scratch / "source", scratch / "data", replaces=True)
        assert os.listdir(scratch / ".removed") == []
        for top in (scratch / "source", scratch / "data"):
            for name, mode in reversed(modes.items()):
                assert stat.S_IMODE((top / name).stat().st_mode) == mode
                (top / name).chmod(0o700)
            assert [(top / name).read_text() for name in modes if "/" in name] == ["source", "source"]


def test_precopy_passes_do_not_change_source_file_permissions() -> None:
    with scratch_directory() as scratch, unprivileged(), receiving(scratch / "data") as receiver:
        (scratch / "source").mkdir()
        (closed := scratch / "source" / "closed").mkdir(mode=0o000)
        before = closed.stat().st_ctime_ns
        send_pass(scratch / "source", receiver, is_last=False)
        assert closed.stat().st_ctime_ns == before


def test_move_preserves_sparse_file_larger_than_disk(source: Path, destination: Path, target: VolumeReceiver) -> None:
    with (source / "image").open("wb", buffering=0) as file:
        file.truncate(1 << 40)
        for index in range(64):
            os.pwrite(file.fileno(), b"x", (1 << 39) + index * BLOCK_BYTES)
    send_pass(source, target, is_last=False)
    assert send_pass(source, target, is_last=True).read_bytes <= 64 * BLOCK_BYTES
    original, copy = (source / "image").stat(), (destination / "image").stat()
    assert copy.st_size == original.st_size
    assert copy.st_blocks <= original.st_blocks * 2
    with (destination / "image").open("rb") as file:
        assert os.pread(file.fileno(), 3, (1 << 39) - 1) == b"\0x\0"


def test_move_frees_disk_space_when_file_region_becomes_sparse(
    source: Path, destination: Path, target: VolumeReceiver
) -> None:
    (source / "image").write_bytes(os.urandom(2 << 20) + bytes(2 << 20))
    send_pass(source, target, is_last=False)
    os.truncate(source / "image", 1)
    os.truncate(source / "image", 4 << 20)
    send_pass(source, target, is_last=True)
    assert snapshot_tree(destination) == snapshot_tree(source)
    assert (destination / "image").stat().st_blocks * 512 < BLOCK_BYTES


def test_move_copies_data_between_blocks_of_zeros(source: Path, destination: Path) -> None:
    (source / "table").write_bytes((bytes(BLOCK_BYTES) + os.urandom(BLOCK_BYTES)) * 2 + bytes(1))
    move(source, destination)
    assert snapshot_tree(destination) == snapshot_tree(source)


def test_move_keeps_space_of_preallocated_file(source: Path, destination: Path) -> None:
    (source / "wal").write_bytes(bytes(2 << 20))
    move(source, destination)
    assert (destination / "wal").stat().st_blocks >= (source / "wal").stat().st_blocks


def test_renamed_file_is_not_sent_again(source: Path, target: VolumeReceiver) -> None:
    (source / "log").write_bytes(os.urandom(BLOCK_BYTES))
    send_pass(source, target, is_last=False)
    (source / "log").rename(source / "log.1")
    assert send_pass(source, target, is_last=True).sent_bytes == 0


def test_file_deleted_from_source_is_removed_from_copy_in_next_pass(
    source: Path, destination: Path, target: VolumeReceiver
) -> None:
    (source / "temporary").write_text("x")
    with sending(source, target, is_last=False) as sender:
        sender.send_pass(is_last=False)
        staged = staged_file(destination)
        (source / "temporary").unlink()
        sender.send_pass(is_last=False)
    assert not staged.exists()


@pytest.mark.parametrize("depth", [DEPTH_MAX, DEPTH_MAX + 1])
def test_move_handles_paths_longer_than_path_max_up_to_depth_limit(depth: int, request: pytest.FixtureRequest) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * 1024, limits[1]))  # The default limit, for each of the two sides.
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_NOFILE, limits))
    with scratch_directory() as scratch:
        parent = os.open(scratch, os.O_RDONLY)
        for _ in range(depth + 1):
            os.mkdir("directory", dir_fd=parent)
            parent, above = os.open("directory", os.O_RDONLY, dir_fd=parent), parent
            os.close(above)
        os.close(parent)
        if depth == DEPTH_MAX:
            move(scratch / "directory", scratch / "data")
            assert max(inode.depth for inode in walk(scratch / "data", at_rest=True)) == depth
        else:
            with receiving(scratch / "data") as receiver, pytest.raises(FailedPrecondition, match="800 levels"):
                send_pass(scratch / "directory", receiver, is_last=False)


# -- other protocol versions


@pytest.mark.parametrize("is_last", [False, True])
def test_receiver_rejects_sender_with_other_protocol(target: VolumeReceiver, is_last: bool) -> None:
    connection = Connection(target)
    handshake(connection, is_last=is_last, version=1)
    frame = receive_frame(connection.stream)
    connection.close()
    assert isinstance(frame, Refused)
    assert "the source node has move protocol 1" in frame.reason


def test_sender_rejects_receiver_with_other_protocol(source: Path) -> None:
    near, far = socket.socketpair()
    with near, far, near.makefile("rwb") as stream, far.makefile("rwb") as peer:

        def respond() -> None:
            greeting = receive_frame(cast("BinaryIO", peer))
            assert isinstance(greeting, Greeting)
            send_frame(
                cast("BinaryIO", peer), Answer(b"salt", compute_auth_hmac(SECRET, RECEIVER, greeting.salt, b"salt"))
            )
            peer.flush()

        thread = threading.Thread(target=respond)
        thread.start()
        with pytest.raises(FailedPrecondition, match="the destination node has move protocol 1"):
            VolumeSender(str(source), cast("BinaryIO", stream)).perform_handshake(SECRET, is_last=False)
        thread.join()


# -- connections


def send_over_tcp(source: Path, handlers: list[Callable[[socket.socket], object]], *, is_last: bool) -> None:
    """Send a volume to a server that passes each connection to the next handler."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def accept() -> None:
            for handler in handlers:
                with suppress(OSError), server.accept()[0] as link:
                    handler(link)

        thread = threading.Thread(target=accept)
        thread.start()
        try:
            send_volume(str(source), server.getsockname()[1], SECRET, is_last=is_last)
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join()


def test_sender_retries_when_gateway_drops_connection(source: Path, destination: Path, target: VolumeReceiver) -> None:
    (source / "a").write_text("data")
    send_over_tcp(source, [lambda link: link.recv(1), lambda link: serve_connection(target, link)], is_last=True)
    assert (destination / "a").read_text() == "data"


def disconnect_after_handshake(link: socket.socket) -> None:
    with link.makefile("rwb") as file:
        stream = cast("BinaryIO", file)
        greeting = receive_frame(stream)
        assert isinstance(greeting, Greeting)
        send_frame(stream, Answer(b"salt", compute_auth_hmac(SECRET, RECEIVER, greeting.salt, b"salt"), VERSION))


def test_precopy_pass_resumes_after_disconnect_but_final_pass_fails(
    source: Path, destination: Path, target: VolumeReceiver
) -> None:
    (source / "a").write_text("data")
    handlers = [disconnect_after_handshake, lambda link: serve_connection(target, link)]
    send_over_tcp(source, handlers, is_last=False)
    assert staged_file(destination).read_text() == "data"
    with pytest.raises(FailedPrecondition, match="closed the connection"):
        send_over_tcp(source, handlers, is_last=True)


def test_receiver_waits_until_previous_receiver_has_cleaned_up(destination: Path) -> None:
    second = VolumeReceiver(destination, SECRET, replaces=False)
    thread = threading.Thread(target=second.create_staging_directory)
    with receiving(destination):
        (marker := destination.parent / ".arriving-data" / "marker").touch()
        thread.start()
        wait_until(
            lambda: f"-> FLOCK  ADVISORY  WRITE {os.getpid()} " in Path("/proc/locks").read_text(),
            "the process is blocked on the file lock",
        )
        assert marker.exists()
    thread.join()
    assert os.listdir(marker.parent) == ["files"]
    second.remove_staging_and_old_copy()
