"""An application's status, jobs, and detached commands, as its user sees them."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.records import MEMBER_LABEL
from swarmbus.features.volume_backups.system_tasks import Backup
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.releases.changes import summarize_plan
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY
from swarmbus.kit.model.spec_edits import replace_ports
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    HttpConfig,
    IngressConfig,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stack_status import summarize_status
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.model.workloads.app_variables import PROGRAM, with_app_variables
from tests.shell.releases.test_releases import QUICK, Blog, render, run
from tests.shell.releases.test_retained_objects import run_command
from tests.support.inputs.sample_cluster import sample_cluster
from tests.support.waiting import eventually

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


@pytest.mark.parametrize(
    ("web", "worker", "failing", "status"),
    [
        ((0, 0), (1, 0), {"web"}, "down"),
        ((1, 1), (1, 1), {"web", "worker"}, "down"),
        ((1, 0), (0, 0), {"worker"}, "degraded"),
        # The node is registering with a new leader.
        ((1, 1), (1, 1), set(), "running"),
        ((1, 1), (0, 0), {"worker"}, "degraded"),
    ],
)
def test_application_is_down_if_no_reachable_task_serves_its_ports(web, worker, failing: set[str], status: str) -> None:
    served = replace_ports(build_spec("web"), (PortConfig(target_port=80),))
    specs = {"web": served, "worker": build_spec("worker")}
    services = [Service(id=name, spec=replace(spec, mode=Replicated(replicas=1))) for name, spec in specs.items()]
    counts = {
        name: ServiceStatus(service_id=name, desired=1, running=running, unknown=unknown)
        for name, (running, unknown) in {"web": web, "worker": worker}.items()
    }
    assert summarize_status([*services, Service(id="stopped", spec=served)], counts, None, failing) == status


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


def render_app(image: str) -> str:
    labels, never = {"labels": {PROGRAM: "here"}}, {"restart_policy": {"condition": "none"}}
    deploy = {"mode": "replicated-job", "x-schedule": {"cron": "0 0 1 1 *"}, **labels, **never}
    return render(web={"image": image, "deploy": QUICK | labels}, tidy={"image": image, "deploy": deploy})


async def report_exit(blog: Blog, task: Task, code: int) -> None:
    state, error = (TaskState.FAILED, f"exit status {code}") if code else (TaskState.COMPLETE, "")
    status = replace(task.status, state=state, exit_code=code, error=error)
    await blog.swarm.agents["worker"].report(StatusUpdate(task_id=task.id, status=status))
    await eventually(lambda: blog.state.tasks[task.id].status.state is state)


async def read_status(blog: Blog) -> str:
    return (await run_command(blog, "app", "ls", "--format", "{{.Status}}"))[1].strip()


def list_tasks(blog: Blog, name: str, state: TaskState) -> list[Task]:
    tasks = blog.state.tasks_of_service(blog.state.find_service_by_name(name).id).values()
    return [task for task in tasks if task.status.state is state]


def test_failed_job_degrades_application_until_printed_command_succeeds(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render_app("v1"))
        code, output = await run_command(blog, "app", "restart", "blog", "--process", "tidy", "--stable=0s")
        assert (code, "`swarmctl logs blog_tidy`" in output) == (0, True), output
        await eventually(lambda: list_tasks(blog, "blog_tidy", TaskState.RUNNING))
        await report_exit(blog, list_tasks(blog, "blog_tidy", TaskState.RUNNING)[0], 3)
        await eventually(lambda: list_tasks(blog, "blog_tidy", TaskState.FAILED)[0].desired_state is TaskState.SHUTDOWN)
        assert await read_status(blog) == "degraded"
        assert "`swarmctl app restart blog --process tidy`" in (await run_command(blog, "why", "blog"))[1]
        await run_command(blog, "app", "restart", "blog", "--process", "tidy", "--stable=0s")
        await eventually(lambda: list_tasks(blog, "blog_tidy", TaskState.RUNNING))
        await report_exit(blog, list_tasks(blog, "blog_tidy", TaskState.RUNNING)[0], 0)
        assert await read_status(blog) == "running"

    run(test)


@pytest.mark.parametrize(("code", "result"), [(0, "exited with code 0"), (3, "failed: exit code 3"), (None, "")])
def test_detached_run_shows_exit_code_and_stops_with_printed_command(run: Any, code: int | None, result: str) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render_app("v1"))
        output = (await run_command(blog, "run", "--detach", "blog", "--", "work"))[1]
        name, stop = output.split()[0], output.split("`")[-2]
        assert stop in (await run_command(blog, "why", name))[1]
        if code is None:
            assert (await run_command(blog, *stop.split()[1:], "wbe=2"))[0]
            assert await run_command(blog, *stop.split()[1:]) == (0, f"stopping {name}\n")
            assert blog.images().keys() == {"web", "tidy"}
        else:
            await report_exit(blog, list_tasks(blog, name, TaskState.RUNNING)[0], code)
            shown = (await run_command(blog, "why", name))[1]
            assert (f"the command {result}" in shown, "service" in shown) == (True, False), shown

    run(test)


def test_detached_run_of_plain_stack_stops_with_printed_command(run: Any) -> None:
    async def test(blog: Blog) -> None:
        await blog.deploy(render(web={"image": "v1", "deploy": QUICK}))
        output = (await run_command(blog, "run", "--detach", "--process=web", "blog", "--", "work"))[1]
        assert await run_command(blog, *output.split("`")[-2].split()[1:]) == (0, f"stopping {output.split()[0]}\n")

    run(test)


def test_app_info_marks_redirects_and_first_source(run: Any) -> None:
    async def test(blog: Blog) -> None:
        http = HttpConfig(hosts=("a.org",), redirect_from=("www.a.org",))
        port = PortConfig(target_port=80, published_port=8123, ingress=IngressConfig(http=http))
        await blog.client.services.create(replace_ports(build_spec("blog_web", **{PROGRAM: "pc:/src"}), (port,)))
        shown = (await run_command(blog, "app", "info", "blog"))[1]
        assert "a.org, www.a.org (redirects)\n" in shown
        assert "first deployed from pc:/src\n" in shown

    run(test)


def test_history_omits_variables_that_release_job_receives_late() -> None:
    old = replace(build_spec("blog_release"), mode=ReplicatedJob())
    step = ReleaseStep(
        verb=PlanAction.UPDATE, name="blog_release", spec=with_app_variables(old, {"ALLOWED_HOSTS": "a"})
    )
    assert summarize_plan(ReleasePlan(stack="blog", steps=(step,)), {"blog_release": old}) == ()


def test_permission_error_names_driver_only_for_plain_service() -> None:
    plain, app = (replace(build_spec("web", **x), task=TaskSpec(driver="process")) for x in ({}, {PROGRAM: "here"}))
    assert HOST_ACCESS_ONLY.describe(plain) == "has host access (driver process)"
    assert HOST_ACCESS_ONLY.describe(app) == "has host access (runs without a container)"
