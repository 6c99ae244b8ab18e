"""Tests the lock files of the database engines, and the images that follow from them."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import (
    ENGINE_VERSIONS,
    build_runtime_image,
    read_lock,
    resolve_runtime_image,
)
from swarmbus.features.databases.runtimes.requirements import has_required_tools
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import EngineDescription, Node, NodeDescription
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.syntax.image_names import find_image_stack
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.runtime_images import RuntimeImage, is_runtime_image
from swarmbus.operations.images.runtime_upload import check_runtime_nodes

POSTGRES = {"database": (Engine.POSTGRES, 18)}
NEEDED = {
    Engine.POSTGRES: {"postgresql", "pgvector", "python", "psycopg2", "barman", "restic", "file"},
    Engine.VALKEY: {"valkey-server", "restic"},
}


@pytest.mark.parametrize(("engine", "major"), [(each, major) for each in Engine for major in ENGINE_VERSIONS[each]])
def test_runtime_lock_has_engine_and_its_tools(engine: Engine, major: int) -> None:
    assert (
        "nss_wrapper" in {each.name for each in read_lock(engine, major)["x86_64"].packages} or engine is Engine.VALKEY
    )
    for locked in read_lock(engine, major).values():
        assert locked.version.startswith(f"{major}.")
        assert {each.name for each in locked.packages} >= NEEDED[engine]
        assert has_required_tools(engine, locked)
    image = build_runtime_image({"database": (engine, major)})
    assert msgspec.json.decode(image.encode_config(), type=RuntimeImage) == image


def test_runtime_image_reference_depends_only_on_runtimes_and_stack() -> None:
    upgrade = {**POSTGRES, "previous": (Engine.POSTGRES, 17)}
    assert resolve_runtime_image(upgrade) == resolve_runtime_image(dict(reversed(upgrade.items())))
    assert resolve_runtime_image(upgrade) != resolve_runtime_image(POSTGRES)
    for stack in ("", "shop", "Shop", "swarmbus-runtimes"):
        assert is_runtime_image(resolve_runtime_image(POSTGRES, stack))
        assert find_image_stack(resolve_runtime_image(POSTGRES, stack)) == stack
    assert not is_runtime_image(f"127.0.0.1:4252/swarmbus-runtimes/web:1@sha256:{'0' * 64}"), "this is a stack's name"


def test_runtime_image_is_rejected_for_unknown_version() -> None:
    with pytest.raises(InvalidArgument, match="not a supported version of postgres"):
        resolve_runtime_image({"database": (Engine.POSTGRES, 9)})


def test_runtime_image_needs_node_with_its_architecture_and_plugin() -> None:
    def build_node(architecture: str, *plugins: str) -> Node:
        platform, engine = Platform(os="linux", architecture=architecture), EngineDescription(plugins=plugins)
        return Node(id=NodeId(architecture), description=NodeDescription(platform=platform, engine=engine))

    image, foreign, old = (
        build_runtime_image(POSTGRES),
        build_node("s390x", NodeCapability.RUNTIMES),
        build_node("x86_64"),
    )
    check_runtime_nodes([foreign, old, build_node("x86_64", NodeCapability.RUNTIMES)], image, "postgres:18")
    with pytest.raises(FailedPrecondition, match=r"only for .*x86_64, and the nodes have s390x"):
        check_runtime_nodes([foreign], image, "postgres:18")
    with pytest.raises(FailedPrecondition, match="no node can install runtimes"):
        check_runtime_nodes([foreign, old], image, "postgres:18")
