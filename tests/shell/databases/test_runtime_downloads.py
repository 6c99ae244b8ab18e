"""Tests the download of locked packages into the user's cache, from a mirror in a directory."""

from __future__ import annotations

import hashlib
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import AsyncMock

import certifi
import pytest

from swarmbus.client.connection import RUNS_ON_LEADER
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.workflows import runtimes
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.operations.images import runtime_upload
from swarmbus.operations.packages.downloads import (
    CACHE_VARIABLE,
    MIRROR_VARIABLE,
    create_tls_context,
    download_packages,
    get_package_cache,
    get_package_path,
)
from swarmbus.operations.packages.locks import LockedPackage
from tests.support.running import run_async

CONTENT = b"package" * 1000
PACKAGE = LockedPackage(
    name="tool",
    version="1.0",
    source="noarch",
    file_name="tool-1.0-0.conda",
    sha256=hashlib.sha256(CONTENT).hexdigest(),
    size_bytes=len(CONTENT),
)


@pytest.fixture(autouse=True)
def mirrored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The package's file in the mirror."""
    (tmp_path / "mirror/noarch").mkdir(parents=True)
    monkeypatch.setenv(MIRROR_VARIABLE, f"{(tmp_path / 'mirror').as_uri()}/")
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "cache"))
    path = tmp_path / "mirror/noarch" / PACKAGE.file_name
    path.write_bytes(CONTENT)
    return path


def download() -> list[str]:
    messages: list[str] = []
    run_async(download_packages([PACKAGE], "tool:1", messages.append))
    return messages


def test_package_is_downloaded_only_if_cache_lacks_intact_copy(mirrored: Path) -> None:
    assert download()[0] == "downloading tool:1 (1 MB)"
    get_package_path(PACKAGE).write_bytes(b"corrupt")
    assert download()
    mirrored.unlink()
    assert not download()
    assert get_package_path(PACKAGE).read_bytes() == CONTENT


def test_download_trusts_certifi_only_without_other_certificates(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    paths = ssl.get_default_verify_paths()._replace(cafile=None, capath=str(tmp_path))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    assert create_tls_context().get_ca_certs() == ssl.create_default_context(cafile=certifi.where()).get_ca_certs()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "chosen.pem"))
    assert create_tls_context().get_ca_certs() == []


def test_concurrent_downloads_share_package_cache() -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: download(), range(4)))
    assert [each.read_bytes() for each in get_package_cache().iterdir()] == [CONTENT]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "No such file"),
        (CONTENT[:10], "incomplete"),
        (CONTENT.upper(), "but the lock requires"),
        (CONTENT * 2, "but the lock requires"),
    ],
    ids=["absent", "short", "changed", "long"],
)
def test_package_download_fails_when_mirror_differs_from_lock(
    mirrored: Path, content: bytes | None, message: str
) -> None:
    mirrored.unlink()
    if content is not None:
        mirrored.write_bytes(content)
    with pytest.raises(FailedPrecondition, match=message) as caught:
        download()
    assert MIRROR_VARIABLE in caught.value.__notes__[0]
    assert not list(get_package_cache().iterdir())


def test_package_download_rejects_invalid_settings(mirrored: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(MIRROR_VARIABLE, "mirror")
    with pytest.raises(InvalidArgument, match=MIRROR_VARIABLE):
        download()
    monkeypatch.setenv(CACHE_VARIABLE, str(mirrored / "cache"))
    with pytest.raises(FailedPrecondition, match="cannot store tool:1"):
        download()


def test_leader_uses_runtime_only_if_cluster_has_its_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ensure(missing: int) -> str:
        async def upload(context, image, paths, fetch_packages, stack):
            await fetch_packages([each.digest for each in image.list_packages()][missing:])
            return 5000

        monkeypatch.setattr(runtime_upload, "upload_runtime_image", upload)
        RUNS_ON_LEADER.set(True)
        with runtimes.reuse_images({}, may_download=False):
            return await runtimes.ensure_runtime_image(AsyncMock(), {"database": (Engine.VALKEY, 9)}, stack="")

    monkeypatch.setattr(runtimes, "check_runtime_nodes", lambda *_: None)
    assert "valkey" in run_async(ensure(0))
    with pytest.raises(FailedPrecondition, match="lacks the runtime"):
        run_async(ensure(1))
