"""Tests that the reader of tar streams agrees with ``tarfile``."""

import io
import tarfile

import pytest

from swarmbus.kit.runtime.tar_stream import read_tar_stream


def pack(files: dict[str, bytes], tar_format: int, kind: bytes = tarfile.SYMTYPE, link: str = "a") -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tar_format) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(content), 0o750, 1234
            archive.addfile(member, io.BytesIO(content))
        last = tarfile.TarInfo("last")
        last.type, last.linkname = kind, link
        archive.addfile(last)
    return packed.getvalue()


@pytest.mark.parametrize("tar_format", [tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_tar_stream_reads_long_names_and_skips_unread_content(tar_format: int) -> None:
    files = {"empty": b"", "d" * 90 + "/" + "é =" * 20: b"x" * 300_001, "f" * 100: bytes(512)}
    link = "l" * (100 if tar_format == tarfile.USTAR_FORMAT else 300)
    packed = pack(files, tar_format, link=link)
    assert {x.name: b"".join(x.chunks) for x in read_tar_stream(io.BytesIO(packed).read)} == files | {"last": b""}
    expected = [(name, tarfile.REGTYPE, "", 0o750, 1234) for name in files]
    found = [each[:5] for each in read_tar_stream(io.BytesIO(packed).read)]
    assert found == [*expected, ("last", tarfile.SYMTYPE, link, 0o644, 0)]


@pytest.mark.parametrize("length", [0, 100, 600, 1536])
def test_tar_stream_rejects_truncated_archive(length: int) -> None:
    with pytest.raises(ValueError, match="truncated"):
        list(read_tar_stream(io.BytesIO(pack({"a": b"x" * 1000}, tarfile.GNU_FORMAT)[:length]).read))


def test_tar_stream_rejects_special_file() -> None:
    with pytest.raises(ValueError, match="not a file"):
        list(read_tar_stream(io.BytesIO(pack({}, tarfile.GNU_FORMAT, tarfile.FIFOTYPE)).read))
