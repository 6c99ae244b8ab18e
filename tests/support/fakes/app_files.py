"""Lets a fake controller run an application, whose checkout is then empty."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from swarmbus.kit.model.storage.app_directories import ReleaseCheckResult


class WithoutAppFiles:
    async def fetch_app(self, image) -> None:
        pass

    async def export_app(self, image, checkout, roots) -> None:
        pass

    def get_file_owner(self) -> None:
        return None

    async def list_own_files(self, is_data) -> list[str]:
        return []

    async def export_own_files(self, is_data, directory) -> None:
        pass

    async def import_own_files(self, directory) -> bool:
        return False


def skip_release_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a cluster whose fake agents have no exec sessions."""
    check = "swarmbus.releases.workflows.deploying.app_files._check_task"
    monkeypatch.setattr(check, AsyncMock(return_value=ReleaseCheckResult()))
