"""An archive's stored formats, the files that a restore selects, and the limits on what a restore writes."""

from __future__ import annotations

import ctypes
import io
import tarfile
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.archive_manifest import BaseBackup, Commit, History, Manifest, decode_manifest
from swarmbus.features.databases.core.archive_paths import extend_index, list_restore_patterns
from swarmbus.features.databases.programs.archive.base_backups import append_manifest, extract_tar
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from tests.support.waiting import scaled

SEGMENT = 16 << 20
HISTORY = History(system_identifier="7", timeline=1, segment_bytes=SEGMENT)
FORMAT_2 = b"""{"format":2,"major_version":18,
"history":{"system_identifier":"7","timeline":2,"segment_bytes":16777216,"ancestors":[{"timeline":1,"end_lsn":55}]},
"backups":[{"id":"20261230T120000","start_lsn":40,"end_lsn":50,"finished_at":9.0,"size_bytes":1}],
"is_replicated":true,"acknowledged_lsn":60}"""
FORMAT_3 = b"""{"format":3,"major_version":18,"history":{"system_identifier":"7","timeline":1,"segment_bytes":16777216},
"backups":[{"id":"20261230T120000","start_lsn":40,"end_lsn":50,"finished_at":9.0,"size_bytes":9},
{"id":"20261231T120000","start_lsn":70,"end_lsn":80,"finished_at":19.0,"size_bytes":9,"compressed_bytes":2}],
"test_job":{"attempted_at":21.0,"attempts":1,"error":"no space","needed_bytes":5},"index":[{"lsn":90,"at":20.0}],
"damaged_backups":["20261230T120000"],"shortened_at":22.0}"""


@pytest.mark.parametrize("sample", [FORMAT_2, FORMAT_3], ids=["2", "3"])
def test_stored_manifest_opens_and_stays_unchanged(sample: bytes) -> None:
    assert msgspec.json.encode(decode_manifest(sample)) == sample.replace(b"\n", b"")


def make_manifest(*, indexed_until: int) -> Manifest:
    """Return an archive with one segment per second."""
    backups = tuple(
        BaseBackup(id=str(at), start_lsn=at * SEGMENT, end_lsn=at * SEGMENT + 9, finished_at=at, size_bytes=1)
        for at in (10, 250, 600, 900)
    )
    manifest = Manifest(format=3, major_version=18, history=HISTORY, backups=backups, durable_lsn=700 * SEGMENT)
    for at in range(10, indexed_until):
        manifest = replace(manifest, index=extend_index(manifest, Commit(lsn=at * SEGMENT + 50, at=at)))
    return manifest


@pytest.mark.parametrize(
    ("indexed_until", "at", "backups", "segments"),
    [
        (950, 9, [], range(0)),
        (950, 20, ["10"], range(10, 24)),
        (950, 530, ["250"], range(250, 536)),
        (950, 990, ["900"], range(900, 1100)),
        (950, None, ["900"], range(900, 1100)),
        (800, None, ["600", "900"], range(600, 1100)),
        (0, 20, ["10"], range(10, 602)),
        (0, None, ["600", "900"], range(600, 1100)),
    ],
)
def test_restore_selects_only_files_for_its_time(
    indexed_until: int, at: float | None, backups: list[str], segments: range
) -> None:
    patterns = list_restore_patterns(make_manifest(indexed_until=indexed_until), at)
    paths = (f"server/wals/{name[:16]}/{name}.zst" for name in map(HISTORY.format_segment, range(1100)))
    assert [Path(each).name for each in patterns if each.startswith("server/base")] == backups
    assert [n for n, path in enumerate(paths) if any(fnmatchcase(path, each) for each in patterns)] == list(segments)


def test_restore_selection_skips_damaged_backup() -> None:
    assert "server/base/10" in list_restore_patterns(
        replace(make_manifest(indexed_until=0), damaged_backups=("250",)), 300
    )


@pytest.mark.parametrize(
    ("name", "kind"), [("../out", tarfile.REGTYPE), ("{}/out", tarfile.REGTYPE), ("link", tarfile.SYMTYPE)]
)
def test_unpacking_rejects_links_and_paths_outside_target(tmp_path: Path, name: str, kind: bytes) -> None:
    member = tarfile.TarInfo(name.format(tmp_path))
    member.type = kind
    (tmp_path / "data").mkdir()
    with pytest.raises(DataLoss, match="neither a file nor a directory"):
        extract_tar(io.BytesIO(member.tobuf(tarfile.USTAR_FORMAT)), tmp_path / "data")
    assert list(tmp_path.rglob("*")) == [tmp_path / "data"]


def test_unpacking_detects_truncation(tmp_path: Path) -> None:
    member = tarfile.TarInfo("table")
    member.size = 3
    stream = member.tobuf() + b"row".ljust(1536, b"\0")
    assert [extract_tar(io.BytesIO(stream[:size]), tmp_path) for size in (513, 1024, None)] == [False, False, True]
    assert (tmp_path / "table").read_bytes() == b"row"


@pytest.mark.skipif(ctypes.CDLL(None).syscall(444, None, None, 1) < 1, reason="the kernel lacks Landlock")
def test_confined_program_writes_only_to_its_directory(tmp_path: Path) -> None:
    data, archived = tmp_path / "data", tmp_path / "archived"
    data.mkdir()
    archived.write_text("wal")
    script = "echo x > archived; rm -f archived; mkdir new; cat archived > data/copy 2> /dev/null"
    with Tools(Path("/")).start("sh", "-c", script, directory=tmp_path, writable=data) as child:
        assert child.wait(scaled(20))
    assert (data / "copy").read_text() == "wal"
    archived.unlink()  # The caller isn't confined.
    assert list(tmp_path.iterdir()) == [data]


SERVER_TAR = tarfile.TarInfo("PG_VERSION").tobuf() + bytes(1024)


@pytest.mark.parametrize("chunk_bytes", [1, 1000, 4096])
@pytest.mark.parametrize("manifest", [b"{}", b"x" * 512], ids=["padded", "whole-block"])
def test_base_backup_has_manifest_as_last_file(tmp_path: Path, chunk_bytes: int, manifest: bytes) -> None:
    (tmp_path / "backup_manifest").write_bytes(manifest)
    chunks = (SERVER_TAR[at : at + chunk_bytes] for at in range(0, len(SERVER_TAR), chunk_bytes))
    stream = io.BytesIO(b"".join(append_manifest(chunks, tmp_path)))
    (target := tmp_path / "target").mkdir()
    assert extract_tar(stream, target)
    assert {each.name: each.read_bytes() for each in target.iterdir()} == {
        "PG_VERSION": b"",
        "backup_manifest": manifest,
    }


def test_base_backup_fails_when_stream_is_truncated_or_lacks_tablespace(tmp_path: Path) -> None:
    (tmp_path / "backup_manifest").touch()
    with pytest.raises(DataLoss, match="incomplete"):
        list(append_manifest([SERVER_TAR[:-512]], tmp_path))
    (tmp_path / "16400.tar.zst").touch()
    with pytest.raises(FailedPrecondition, match="tablespace"):
        list(append_manifest([SERVER_TAR], tmp_path))
