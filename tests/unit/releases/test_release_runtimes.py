"""The runtime versions that a release records."""

from __future__ import annotations

from swarmbus import service_spec
from swarmbus.dispatcher.core.releases.control import start_release
from swarmbus.kit.messages.releases import StartReleaseRequest
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep, decode_releases
from swarmbus.kit.model.stacks import STACK_LABEL
from tests.support.components.user_requests import build_state


def test_release_without_build_has_runtimes_of_earlier_release_with_same_image() -> None:
    stored = []
    for number, (tag, built) in enumerate(((1, "Go 1.24.2"), (2, "Go 1.24.9"), (1, ""), (3, ""))):
        spec = service_spec("site_api", image=f"site:{tag}", labels={STACK_LABEL: "site"})
        step = ReleaseStep(verb=PlanAction.CREATE, name="site_api", spec=spec)
        plan = ReleasePlan(stack="site", steps=(step,), runtimes={"site_api": built} if built else {})
        request = StartReleaseRequest(plan=plan)
        stored.append(start_release(build_state(*stored), request, f"r{number}", None, "", 1000.0 * number).obj)
    found = [each.release.runtimes.get("site_api") for each in decode_releases(stored)]
    assert found == ["Go 1.24.2", "Go 1.24.9", "Go 1.24.2", None]
