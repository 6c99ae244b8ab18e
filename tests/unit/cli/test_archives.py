"""Tests that archives from tasks are extracted only inside their destination."""

from __future__ import annotations

import io
import os
import tarfile
from pathlib import Path

import pytest

from swarmbus.operations.tar_archives import open_archive_unpacker, stream_tar_archive
from tests.support.running import run_async


def archive(*entries: tuple[str, bytes, bytes]) -> bytes:
    """Return an archive of (name, type, data or link)."""
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as tar:
        for name, kind, data in entries:
            entry = tarfile.TarInfo(name)
            entry.type = kind
            if kind == tarfile.REGTYPE:
                entry.size = len(data)
                tar.addfile(entry, io.BytesIO(data))
            else:
                entry.linkname = data.decode()
                tar.addfile(entry)
    return made.getvalue()


def unpack(data: bytes, destination: Path, name: str = "") -> None:
    async def scenario() -> None:
        async with open_archive_unpacker(destination, name) as take:
            for start in range(0, len(data), 1000):
                await take(data[start : start + 1000])

    run_async(scenario())


def test_directory_tree_round_trips_through_archive(tmp_path: Path) -> None:
    data = os.urandom(300_000)
    (tmp_path / "tree" / "sub").mkdir(parents=True)
    (tmp_path / "tree" / "sub" / "data").write_bytes(data)
    (tmp_path / "out").mkdir()

    async def scenario() -> None:
        async with open_archive_unpacker(tmp_path / "out", "copy") as take:
            async for chunk in stream_tar_archive(tmp_path / "tree", "tree"):
                await take(chunk)

    run_async(scenario())
    assert (tmp_path / "out" / "copy" / "sub" / "data").read_bytes() == data


@pytest.mark.parametrize(
    ("name", "kind", "data"),
    [
        ("/absolute", tarfile.REGTYPE, b"x"),
        ("a/../../out", tarfile.REGTYPE, b"x"),
        ("a/link", tarfile.SYMTYPE, b"/etc/passwd"),
        ("a/link", tarfile.SYMTYPE, b"../../outside"),
        ("a/link", tarfile.LNKTYPE, b"../outside"),
        ("a/device", tarfile.CHRTYPE, b""),
    ],
)
def test_entry_outside_destination_is_rejected(tmp_path: Path, name: str, kind: bytes, data: bytes) -> None:
    destination = tmp_path / "place"
    destination.mkdir()
    with pytest.raises(OSError, match="outside the destination"):
        unpack(archive((name, kind, data)), destination)
    assert not any(entry.is_file() for entry in tmp_path.rglob("*"))


@pytest.mark.parametrize(
    "links",
    [
        [("a/esc", "../../outside")],
        [("a/b/up", "../.."), ("a/b/esc", "up/../../outside")],
        [("a/b/" + "/".join(["d" * 250] * 17) + "/up", "../" * 17), ("a/esc", "b/" + "d" * 250 + "/../../../outside")],
    ],
    ids=["plain", "through another link", "longer than a path may be"],
)
def test_extraction_never_writes_through_archived_link(tmp_path: Path, links: list[tuple[str, str]]) -> None:
    destination, outside = tmp_path / "place", tmp_path / "outside"
    destination.mkdir()
    outside.mkdir()
    (destination / "theirs").symlink_to(outside)
    entries = [(name, tarfile.SYMTYPE, target.encode()) for name, target in links]
    with pytest.raises(OSError, match="outside the destination"):
        unpack(archive(*entries, (f"{links[-1][0]}/file", tarfile.REGTYPE, b"x")), destination)
    for kind, data in ((tarfile.REGTYPE, b"x"), (tarfile.DIRTYPE, b"")):
        with pytest.raises(OSError, match="theirs"):
            unpack(archive(("theirs/x", kind, data)), destination)
    assert not list(outside.iterdir())


def test_extraction_does_not_follow_existing_link(tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    theirs.write_text("as it was")
    destination = tmp_path / "place"
    destination.mkdir()
    (destination / "notes").symlink_to(theirs)
    with pytest.raises(OSError, match="notes"):
        unpack(archive(("notes", tarfile.REGTYPE, b"x")), destination)
    (destination / "up").symlink_to(tmp_path)
    for source in (b"notes", b"up/theirs"):
        with pytest.raises(OSError, match=r"'(copy|up)'"):
            unpack(archive(("copy", tarfile.LNKTYPE, source), ("copy", tarfile.REGTYPE, b"x")), destination)
    assert theirs.read_text() == "as it was"


def test_extraction_preserves_links_and_modes(tmp_path: Path) -> None:
    tree, out = tmp_path / "tree", tmp_path / "out"
    (tree / "bin").mkdir(parents=True)
    out.mkdir()
    (tree / "tool").write_text("run me")
    (tree / "tool").chmod(0o4777)
    (tree / "bin" / "tool").symlink_to("../tool")
    os.link(tree / "tool", tree / "same")

    async def scenario() -> None:
        for _ in range(2):  # the second extraction overwrites existing files
            async with open_archive_unpacker(out, "copy") as take:
                async for chunk in stream_tar_archive(tree, "tree"):
                    await take(chunk)

    run_async(scenario())
    copy = out / "copy"
    assert os.readlink(copy / "bin" / "tool") == "../tool"
    assert (copy / "same").samefile(copy / "tool")
    assert (copy / "tool").stat().st_mode & 0o7777 == 0o755
    assert int((copy / "tool").stat().st_mtime) == int((tree / "tool").stat().st_mtime)


def test_truncated_archive_raises_error(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="unexpected end"):
        unpack(archive(("a", tarfile.REGTYPE, b"x" * 10_000))[:5000], tmp_path)


def test_write_error_is_raised_while_data_is_still_arriving(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "in the way").touch()
    with pytest.raises(OSError, match="directory"):
        unpack(archive(("a", tarfile.REGTYPE, b"x" * 500_000)), tmp_path)


def test_missing_source_raises_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        async for _ in stream_tar_archive(tmp_path / "missing", "missing"):
            continue

    with pytest.raises(FileNotFoundError):
        run_async(scenario())
