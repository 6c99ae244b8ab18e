"""The runtime image that provides restic to cluster jobs."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from swarmbus.features.volume_backups.records import RESTIC_RUNTIME
from swarmbus.features.volume_backups.workflows.restic_runtime import ensure_restic_image
from swarmbus.operations.images import runtime_upload
from swarmbus.operations.packages.locks import RESTIC_PACKAGES


def test_restic_image_has_required_packages_and_uses_port_of_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime_upload, "upload_runtime_image", upload := AsyncMock(return_value=5001))
    reference = asyncio.run(ensure_restic_image(AsyncMock(list_nodes=AsyncMock(return_value=[]))))
    image = upload.call_args.args[1]
    assert reference.startswith("127.0.0.1:5001/swarmbus-runtimes/restic:")
    assert reference.endswith(f"@{image.compute_digest()}")
    packages = image.runtimes["x86_64"][RESTIC_RUNTIME].packages
    assert {each.file_name.rsplit("-", 2)[0] for each in packages} >= {*RESTIC_PACKAGES}
