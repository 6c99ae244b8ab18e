"""The runtime image that provides restic to cluster jobs."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.features.volume_backups.records import RESTIC_RUNTIME
from swarmbus.features.volume_backups.workflows.restic_runtime import ensure_restic_image
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.operations.images import runtime_upload
from swarmbus.operations.packages.locks import RESTIC_PACKAGES
from tests.support.simulated.convergence import a_node


def test_restic_image_has_required_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime_upload, "upload_runtime_image", upload := AsyncMock(return_value=5001))
    reference = asyncio.run(ensure_restic_image(AsyncMock(list_nodes=AsyncMock(return_value=[]))))
    image = upload.call_args.args[1]
    assert reference.startswith("images.swarmbus.internal/swarmbus-runtimes/restic:")
    assert reference.endswith(f"@{image.compute_digest()}")
    packages = image.runtimes["x86_64"][RESTIC_RUNTIME].packages
    assert {each.file_name.rsplit("-", 2)[0] for each in packages} >= {*RESTIC_PACKAGES}


@pytest.mark.parametrize(
    ("architectures", "reason"),
    [(["aarch64"], "have aarch64"), (["x86_64", "aarch64"], "have aarch64"), (["x86_64"], "cannot download")],
)
def test_nodes_use_their_own_restic_when_runtime_is_unavailable(
    monkeypatch: pytest.MonkeyPatch, architectures: list[str], reason: str
) -> None:
    failure = FailedPrecondition("cannot download")
    monkeypatch.setattr(runtime_upload, "upload_runtime_image", AsyncMock(side_effect=failure))
    node = a_node("n1")
    able = replace(node.description, engine=replace(node.description.engine, plugins=(NodeCapability.RUNTIMES,)))
    platforms = (replace(able.platform, architecture=each) for each in architectures)
    nodes = [replace(node, description=replace(able, platform=each)) for each in platforms]
    context = Mock(list_nodes=AsyncMock(return_value=nodes))
    assert asyncio.run(ensure_restic_image(context)) == ""
    (warning,) = context.output.print_to_stderr.call_args.args
    assert reason in warning
    assert "apt install restic" in warning
    assert asyncio.run(ensure_restic_image(context, "current")) == ("" if "aarch64" in architectures else "current")
