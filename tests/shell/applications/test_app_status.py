"""An application's status counts its own services, and not the archivers and backup jobs in its stack."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.records import MEMBER_LABEL
from swarmbus.features.volume_backups.system_tasks import Backup
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from tests.shell.releases.test_releases import QUICK, Blog, render, run
from tests.shell.releases.test_retained_objects import run_command
from tests.support.inputs.sample_cluster import sample_cluster

__all__ = ["run"]


def build_spec(name: str, **labels: str) -> ServiceSpec:
    return ServiceSpec(
        annotations=Annotations(name=name, labels={STACK_LABEL: "blog", **labels}),
        task=TaskSpec(container=ContainerSpec(image="db:1")),
        mode=Replicated(replicas=0),
    )


DATABASE = build_spec("blog_db", **{MEMBER_LABEL: "blog_db"})
ARCHIVER = build_spec("blog_db-archiver", **{MEMBER_LABEL: "blog_db"})
BACKUP_JOB = declare_system_task(
    replace(build_spec("blog_backup"), task=TaskSpec(driver="process", container=ContainerSpec(command=("true",)))),
    Backup(volume=VolumeKey(engine="", name="blog_files")),
)


async def deploy_blog(blog: Blog) -> None:
    await blog.deploy(render(web={"image": "v1", "deploy": {**QUICK, "labels": {PROGRAM: "here"}}}))
    for spec in (DATABASE, ARCHIVER, BACKUP_JOB):
        await blog.client.services.create(spec)


@pytest.mark.parametrize(
    ("failing", "status"), [("blog_db", "degraded"), ("blog_db-archiver", "running"), ("blog_backup", "running")]
)
def test_app_status_depends_only_on_its_own_services(
    run: Any, monkeypatch: pytest.MonkeyPatch, failing: str, status: str
) -> None:
    async def test(blog: Blog) -> None:
        await deploy_blog(blog)
        service = await blog.client.services.get(failing)
        issue = Issue(kind="service", id=service.id, name=failing, stack="blog", severity="bad", text="it fails")

        async def list_issues(_: object) -> tuple[Issue, ...]:
            return (issue,)

        monkeypatch.setattr(type(blog.client.issues), "list", list_issues)
        assert status in (await run_command(blog, "app", "ls"))[1].split()
        info = json.loads((await run_command(blog, "app", "info", "blog", "--json"))[1])
        assert (info["status"], info["issues"]) == (status, ["it fails"])

    run(test)


def test_stack_ls_omits_archiver_and_backup_job_that_stack_services_lists(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await deploy_blog(blog)
        assert (await run_command(blog, "stack", "ls"))[1].splitlines()[1].split() == ["blog", "2"]
        assert len((await run_command(blog, "stack", "services", "-q", "blog"))[1].splitlines()) == 4

    run(test)


def test_dashboard_counts_archiver_and_backup_job_as_system_services() -> None:
    cluster = sample_cluster()
    for spec in (DATABASE, ARCHIVER, BACKUP_JOB):
        cluster.services.append(Service(id=ServiceId(spec.annotations.name), spec=spec))
    rows = [row for row in cluster.dashboard_state()["services"] if row["stack"] == "blog"]
    assert [row["name"] for row in rows if not row["system"]] == ["blog_db"]
    assert len(rows) == 3
