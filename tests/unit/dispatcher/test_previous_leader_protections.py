"""The client keeps a port's protections even if the leader has 0.5.0, which doesn't check for their removal."""

from __future__ import annotations

import pytest

from swarmbus import service_spec
from swarmbus.dispatcher.core.control import services
from swarmbus.kit.errors import Conflict, FailedPrecondition
from swarmbus.kit.model.spec_edits import replace_ports
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.support.simulated.simulated_control import client_of


@pytest.mark.parametrize("protection", ["allow=10.0.0.0/8", "address=127.0.0.1"])
@pytest.mark.parametrize("method", ["update", "put"])
def test_client_removes_protection_only_on_request_when_leader_does_not_check(
    monkeypatch: pytest.MonkeyPatch, method: str, protection: str
) -> None:
    monkeypatch.setattr(services, "list_removed_protections", lambda *_: [])
    protected = service_spec("web", image="nginx", ports=[f"published=8080,target=80,{protection}"])
    exposed = replace_ports(protected, service_spec("web", image="nginx", ports=["8090:80"]).endpoint.ports)

    async def scenario() -> None:
        async with client_of(MemorySwarm(0)) as client:
            web = await client.services.get((await client.services.create(protected)).id)
            arguments = (web.id, web.meta.version, exposed) if method == "put" else (web.id, lambda _: exposed)
            with pytest.raises(Conflict):
                await client.services.put(web.id, web.meta.version - 1, exposed)
            with pytest.raises(FailedPrecondition, match=f"would remove {protection}.*--drop-settings"):
                await getattr(client.services, method)(*arguments)
            assert (await client.services.get("web")).spec == web.spec
            updated = await getattr(client.services, method)(*arguments, drop_settings=True)
            assert updated.spec.endpoint == exposed.endpoint

    run_async(scenario())
