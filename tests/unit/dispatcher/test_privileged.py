"""Tests that nothing silently ignores or drops ``privileged``. test_operators.py has the permissions."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.docker.to_docker import service_spec
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_operators import check_update, docker, service, spec, update

PRIVILEGED = docker(privileged=True)


def test_update_cannot_drop_privileged_without_naming_it() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(spec(PRIVILEGED))
    with pytest.raises(FailedPrecondition, match="too old for its privileged mode"):
        swarm.update_service("web", spec(docker()))


def test_operator_cannot_keep_privileged_through_docker_api_or_regain_it_by_rollback() -> None:
    changed = parse_service_spec(service_spec(spec(docker(args=("sh",)))), spec(PRIVILEGED))
    assert changed.task.container.privileged
    with pytest.raises(PermissionDenied, match="privileged"):
        check_update(update(spec=changed), (service(PRIVILEGED),))
    with pytest.raises(PermissionDenied, match="privileged"):
        check_update(update(rollback=True), (service(docker(), previous_spec=spec(PRIVILEGED)),))
