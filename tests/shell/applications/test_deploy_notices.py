"""Tests which notices a routine deployment omits."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from swarmbus.features.applications.workflows.source import directory_deploy
from swarmbus.features.applications.workflows.source.app_detection import AppDefinition
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from tests.shell.permissions.test_sensitive_markers import run_manager
from tests.shell.releases.test_releases import render
from tests.support.running import run_async

DATABASE = ServiceSpec(
    annotations=Annotations(name="blog_db", labels={STACK_LABEL: "blog", RETAINED_LABEL: "db"}),
    task=TaskSpec(container=ContainerSpec(image="db:1")),
    mode=Replicated(replicas=0),
)


def test_deploy_repeats_warnings_but_not_unchanged_notices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = "swarmbus.releases.workflows.deploying.deployment"
    monkeypatch.setattr(f"{module}.print_deployment_notices", advise := AsyncMock())
    (source := tmp_path / "blog").mkdir()
    printed: list[str] = []

    async def scenario() -> None:
        async with run_manager(tmp_path) as manager:
            await manager.client.services.create(DATABASE)
            context = Context(manager.client, CallbackReporter(lambda event: printed.append(event.message)))
            for version, line in enumerate(("detected a", "detected a", "detected b")):
                found = AppDefinition(
                    "stack.yaml", render(web=f"w:{version}"), {}, (line, "warning: w"), detection=(line,)
                )
                monkeypatch.setattr(directory_deploy, "find_stack_file", AsyncMock(return_value=found))
                deployment = Deployment(context, DeployOptions(resolve_image="never"), DeploymentObserver())
                await directory_deploy.deploy_app(deployment, source, SetupOffer())

    run_async(scenario())
    assert [printed.count(each) for each in ("detected a", "detected b", "warning: w")] == [1, 1, 3]
    assert "blog_db" in {each.name for each in advise.call_args.args[2]}, "an existing database is not new data"
