"""Tests who may put secrets into a container's variables."""

from __future__ import annotations

from swarmbus.kit.model.validation.secret_variables import allow_secret_variables
from tests.unit.dispatcher.test_operators import check_update, docker, service, spec, update


def test_operator_can_allow_and_disallow_secret_variables() -> None:
    allowed = allow_secret_variables(spec(docker()))
    check_update(update(spec=allowed), (service(docker()),))
    check_update(update(spec=spec(docker())), (service(allowed.task),))
