"""Tests that a stack can still be rolled back after a recovery, which restores its history long before its services."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.releases.control import remove_unused_records
from swarmbus.features.recovery.records import RECOVERY_KIND, Mode, Settings, encode_record
from swarmbus.kit.model.extensions import RELEASE_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.objects import Extension, Resource
from swarmbus.kit.model.releases.records import RELEASE_STACK_LABEL, RELEASE_STATE_LABEL, ReleaseState
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.state.transaction import create
from tests.support.simulated.convergence import MemorySwarm


@pytest.mark.parametrize(("mode", "removals"), [(Mode.RECOVERING, 0), (Mode.REHEARSAL, 1), (Mode.ENABLED, 1)])
def test_release_history_without_services_is_retained_during_recovery(mode, removals):
    swarm = MemorySwarm(1)
    for kind in (RECOVERY_KIND, RELEASE_KIND):
        swarm.write(create(Extension(id=kind, spec=ExtensionSpec(annotations=Annotations(name=kind)))))
    labels = {RELEASE_STACK_LABEL: "shop", RELEASE_STATE_LABEL: ReleaseState.SUCCEEDED.value}
    release = ResourceSpec(annotations=Annotations(name="shop-1", labels=labels), kind=RELEASE_KIND)
    settings = encode_record(Settings(mode=mode, to="s3://127.0.0.1/b", cluster_id="c", key_id="k", secrets={}))
    swarm.write(create(Resource(id="release", spec=release)), create(Resource(id="settings", spec=settings)))
    assert len(remove_unused_records(swarm.state, swarm.now + 3600)[0]) == removals
