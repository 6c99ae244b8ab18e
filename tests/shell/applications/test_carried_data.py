"""Tests which version of a path a deployment keeps, with the real scripts in local directories."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import IO, Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.core.build_hints import retrying_with
from swarmbus.features.applications.workflows.data import carried_data
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Service, Task
from tests.shell.applications.test_persistent_paths import build_spec, run_script

Carry = Callable[..., str]


@pytest.fixture
def carry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Carry:
    """Return a function that writes a task's file, carries it over, and returns the volume's version."""
    (old := tmp_path / "old").mkdir()
    service = Service(id="s", spec=build_spec())

    async def run(_: object, argv: tuple[str, ...]) -> tuple[int, bytes, bytes]:
        done = run_script(old, argv[2], *argv[4:])
        return done.returncode, done.stdout, done.stderr

    async def download(_: object, task: str, argv: tuple[str, ...], archive: IO[bytes]) -> None:
        archive.write((await run(task, argv))[1])

    async def upload(_: object, __: str, argv: tuple[str, ...], archive: IO[bytes]) -> bytes:
        archive.seek(0)
        return run_script(old, argv[2], *argv[4:], data=archive.read()).stdout.strip()

    @asynccontextmanager
    async def open_task(*_: object) -> AsyncIterator[str]:
        yield "target"

    def patch(**values: Any) -> None:
        for name, value in values.items():
            monkeypatch.setattr(carried_data, name, value)

    patch(_download=download, _upload=upload, open_one_off_task=open_task)

    def write_and_carry(task: str, text: str, *, may_drop: bool = False) -> str:
        (old / "a.db").write_text(text)
        spec = replace(service.spec, annotations=replace(service.spec.annotations, name=text))
        running = [(service, Task(id=task, service_id="s", spec_version=1))]
        patch(_list_sources=AsyncMock(return_value=(running, [])), plan_one_off_task=AsyncMock(return_value=spec))
        context, file = Mock(), Mock(persistent_paths=("a.db",))
        context.client.exec.run, file.name = run, "shop"
        asyncio.run(carried_data.carry_data_over(context, file, (), may_drop=may_drop))
        return (tmp_path / "volume/a.db").read_text()

    return write_and_carry


def test_retry_after_failed_deployment_uses_newer_copy(carry: Carry) -> None:
    assert [carry("t1", each) for each in ("first", "second")] == ["first", "second"]


def test_user_chooses_between_versions_of_different_tasks(carry: Carry, tmp_path: Path) -> None:
    carry("t1", "first")
    with pytest.raises(FailedPrecondition, match=r"already has a\.db") as raised:
        carry("t2", "second")
    assert carry("t2", "third", may_drop=True) == "first"
    run_script(tmp_path / "old", raised.value.__notes__[0].split("'")[-2])
    assert carry("t2", "fourth") == "fourth"


def test_version_choice_hint_repeats_deployment_flags(carry: Carry) -> None:
    carry("t1", "first")
    with retrying_with(lambda: "swarmctl deploy --env-file=a"), pytest.raises(FailedPrecondition) as raised:
        carry("t2", "second")
    assert raised.value.__notes__[0].endswith(" && swarmctl deploy --env-file=a`")
