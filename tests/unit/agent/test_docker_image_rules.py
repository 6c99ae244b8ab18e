"""Tests the rules that protect an engine's images from cleanup."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from msgspec.structs import replace

from swarmbus.agent.core.cleanup import Retention
from swarmbus.agent.drivers.docker import image_rules
from swarmbus.agent.drivers.docker.attach import EngineError
from swarmbus.agent.drivers.docker.image_rules import EngineImage
from swarmbus.agent.drivers.docker.owned_images import OwnedImages
from swarmbus.agent.drivers.docker.state import EngineInfo
from swarmbus.kit.model.networking.engine_names import format_build_tags
from tests.support.running import run_async

WEB = EngineImage(id="sha256:" + "a" * 64, names=frozenset({"web:latest"}), layers=("base",))
TAGGED = replace(WEB, names=WEB.names | {"web:mine"})
NOTHING = Retention(is_known=True, is_urgent=True)


def is_removed(
    directory: Path,
    *,
    before: tuple[EngineImage, ...] = (),
    after: tuple[EngineImage, ...] = (),
    during: tuple[EngineImage, ...] = (),
    containers: tuple[str, ...] = (),
    retention: Retention = NOTHING,
    after_pull: Callable[[], object] = tuple,
) -> bool:
    """Pull ``WEB`` and clean up, on an engine that would remove anything. A user adds images at three times."""
    images = {each.id: each for each in before}

    def list_containers() -> list[SimpleNamespace]:
        images.update({each.id: each for each in during})
        return [SimpleNamespace(image_id=each) for each in containers]

    engine = AsyncMock(info=EngineInfo())
    engine.pull.side_effect = lambda *_, **__: images.update({WEB.id: WEB})
    engine.list_image_names.side_effect = lambda: {key: each.names for key, each in images.items()}
    engine.inspect_image.side_effect = lambda name: images.get(WEB.id if name == "web" else name)
    engine.list_containers.side_effect = list_containers
    engine.resolve_image.side_effect = EngineError("manifest unknown")
    engine.remove_image.side_effect = images.pop
    (directory / "worker" / "engine-images.json").unlink(missing_ok=True)
    run_async(OwnedImages(engine, Mock(state_dir=directory)).pull("web", "", print, timeout_s=None))
    images.update({each.id: each for each in after})
    after_pull()
    run_async(OwnedImages(engine, Mock(state_dir=directory)).free(retention))
    return WEB.id not in images


def test_pulled_image_is_removed_only_when_nothing_protects_it(tmp_path: Path) -> None:
    assert is_removed(tmp_path)
    assert not is_removed(tmp_path, before=(replace(WEB, names=frozenset()),))
    assert not is_removed(tmp_path, after=(TAGGED,))
    assert not is_removed(tmp_path, during=(TAGGED,), retention=Retention(is_known=True))
    assert not is_removed(tmp_path, after=(EngineImage(id="child", layers=("base", "more")),))
    assert not is_removed(tmp_path, after=(EngineImage(id="child", layers=("base",), created_at=1),))
    assert not is_removed(tmp_path, after=(EngineImage(id="child", parent=WEB.id),))
    assert not is_removed(tmp_path, containers=(WEB.id,))
    assert not is_removed(tmp_path, retention=Retention(is_urgent=True))
    assert not is_removed(tmp_path, retention=Retention(is_known=True, is_urgent=True, rollback=WEB.names))
    assert not is_removed(tmp_path, after_pull=lambda: (tmp_path / "worker" / "engine-images.json").write_text("{"))
    for name in ("web", "docker.io/library/web:latest", WEB.id, "a" * 12):
        assert not is_removed(tmp_path, retention=Retention(is_known=True, current=frozenset({name})))


def test_built_images_exclude_copied_derived_and_reused_images() -> None:
    def find(*images: EngineImage, engine: str = "here") -> list[str]:
        return list(image_rules.find_built_images({each.id: each for each in images}, engine))

    first, last = (frozenset({each}) for each in format_build_tags("here", "web"))
    reused, step = EngineImage(id="reused"), EngineImage(id="step", parent="reused", names=first)
    built = replace(WEB, built_as="web", parent="step", names=WEB.names | last)
    derived = EngineImage(id="derived", built_as="web", layers=("base", "more"))
    assert find(reused, step, built, derived) == [built.id, "step"]
    assert find(reused, replace(step, names=frozenset()), built) == [built.id]
    assert find(step, built, engine="elsewhere") == []
    assert find(replace(built, names=WEB.names)) == []
    assert find(replace(built, names=frozenset()), replace(derived, names=WEB.names)) == []


def test_shared_layers_are_counted_once() -> None:
    images = [EngineImage(id=each, layers=("base", each), size_bytes=105) for each in "ab"]
    assert image_rules.estimate_bytes(images, {"a": (100, 5), "b": (100, 5)}) == 110
