"""Summarizes deployed applications, for ``swarmctl app`` and the dashboard. Viewers may read all of it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from swarmbus.client.client import call_method
from swarmbus.client.services import fetch_listed_statuses
from swarmbus.features.applications.core.follow_messages import LIST_FOLLOWS, FollowStatus, ListFollowsRequest
from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes, list_processes_by_app
from swarmbus.features.applications.workflows.source.app_source import format_origin
from swarmbus.kit.messages.control import Filters, ServiceStatus
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.networking.ingress import ANY, get_effective_ports
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.published_addresses import PublishedAddress, choose_main_address, list_published_addresses
from swarmbus.kit.model.releases.commits import find_code_release
from swarmbus.kit.model.releases.records import Release
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ReplicatedJob, is_job
from swarmbus.kit.model.stack_status import count_reachable, is_in_maintenance, summarize_status
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.status.issues import list_failing_ids
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.storage.local_volumes import can_mount_volume, get_volume_key
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.kit.model.workloads.system_tasks import is_supporting_service
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_visible_volumes
from swarmbus.operations.reachability import find_public_hosts


class AppProcess(Value):
    name: str
    """The process type, such as ``web``."""
    service: str
    running: int
    desired: int
    is_job: bool
    is_asleep: bool
    schedule: str = ""
    """A scheduled job's cron expression, with its time zone."""
    last_run_at: float = 0.0
    """When a scheduled job's last run started, or 0 if it hasn't run."""
    last_run_state: str = ""
    """The state of that run's task, such as ``running``, ``complete``, or ``failed``."""


class AppInfo(Value):
    name: str
    status: str
    """``running``, ``degraded``, ``down``, ``asleep``, ``stopped``, ``maintenance``, or an active release's state."""
    url: str
    """Empty if no process publishes an HTTP port."""
    release: Release | None
    """The newest release, which may have failed."""
    commit: str
    """The commit of the deployed code, if known."""
    commit_message: str
    is_dirty: bool
    """Whether the deployed code had uncommitted changes."""
    origin: str
    domains: tuple[str, ...]
    redirects: tuple[str, ...] = ()
    """The domains that only redirect to another."""
    processes: tuple[AppProcess, ...]
    databases: tuple[str, ...]
    data: tuple[str, ...]
    """Each local volume that the processes have written to, including their directory, with its node and any measured size."""
    maintenance: bool
    admin_only: str
    """Why only admins can deploy the application. Empty if its operators can too."""
    operators: tuple[str, ...] | None
    """The operators of the application's stack, or None if the caller may not list users."""
    issues: tuple[str, ...]
    follow: FollowStatus | None
    """The branch whose commits are deployed automatically, if any."""

    @property
    def id(self) -> str:
        return self.name


async def fetch_app_info(context: Context, app: str) -> AppInfo:
    """Return the summary of an application. Raises NotFound."""
    return (await _summarize(context, {app: await fetch_app_processes(context, app)}))[0]


async def list_apps(context: Context) -> list[AppInfo]:
    apps = await list_processes_by_app(context)
    return await _summarize(context, apps) if apps else []


async def _summarize(context: Context, apps: Mapping[str, Sequence[Service]]) -> list[AppInfo]:
    client, services = context.client, [*own for own in apps.values()]
    # Read the releases first, so that the counts of a release in progress never appear with its success.
    histories = {app: await client.releases.list(app) for app in apps}
    statuses = {x.service_id: x for x in await fetch_listed_statuses(client.services, tuple(x.id for x in services))}
    nodes, issues = await client.nodes.list(stale=True), await client.issues.list()
    hosts = await find_public_hosts(context, (each.spec for each in services))
    admin_only = await fetch_admin_only(context, [each.spec for each in services])
    operators = await _fetch_operator_stacks(context)
    follows = (await call_method(client, LIST_FOLLOWS, ListFollowsRequest())).follows
    volumes, names = await list_visible_volumes(client), {each.id: each.name for each in nodes}
    failing_ids = list_failing_ids(issues)
    candidates = await client.services.list() if failing_ids else ()
    failing = [x for x in candidates if x.id in failing_ids and not is_supporting_service(x.spec)]
    scheduled = tuple(service.id for service in services if _get_schedule(service))
    runs = await client.tasks.list(Filters(service_ids=scheduled)) if scheduled else ()
    last_runs = {task.service_id: task for task in sorted(runs, key=lambda task: task.meta.created_at)}
    found = []
    for app, own in apps.items():
        history = histories[app]
        newest, code = history[-1] if history else None, find_code_release((each.spec for each in own), history)
        routes = [x.ingress.http for each in own for x in get_effective_ports(each.spec) if x.ingress.http is not None]
        processes = tuple(
            _summarize_process(app, x, statuses.get(x.id), last_runs.get(x.id), is_failing=x.id in failing_ids)
            for x in own
        )
        reasons = (f"{x.name} {why}" for x in own if (why := admin_only.describe(x.spec, is_current=True)))
        allowed = (name for name, stacks in (operators or {}).items() if may_access_stack(app, stacks))
        info = AppInfo(
            name=app,
            status=summarize_status(own, statuses, newest, {x.id for x in failing if get_stack_name(x) == app}),
            url=_choose_url(app, (*list_published_addresses(each, nodes, hosts) for each in own)),
            release=newest,
            commit=code.commit if code else "",
            commit_message=code.commit_message if code else "",
            is_dirty=code is not None and code.is_dirty,
            origin=format_origin(own[0].spec.annotations.labels[PROGRAM]),
            domains=tuple(
                dict.fromkeys(host for each in routes for host in each.hosts + each.redirect_from if host != ANY)
            ),
            redirects=tuple(dict.fromkeys(host for each in routes for host in each.redirect_from)),
            processes=processes,
            databases=tuple(sorted({x.name for each in own for x in list_attachments(each.spec)})),
            data=tuple(
                f"{each.name} on {names.get(each.node_id, each.node_id)}"
                + (f" ({format_size(each.held.size_bytes)})" if each.held.size_bytes else "")
                for each in volumes
                if each.held.made_at and any(can_mount_volume(x.spec.task, get_volume_key(each.held)) for x in own)
            ),
            maintenance=any(is_in_maintenance(each.spec) for each in own),
            admin_only=next(reasons, ""),
            operators=None if operators is None else tuple(sorted(allowed)),
            issues=tuple(format_status_message(each.text) for each in issues if each.stack == app),
            follow=next((each for each in follows if each.app == app), None),
        )
        found.append(info)
    return found


async def _fetch_operator_stacks(context: Context) -> dict[str, tuple[str, ...]] | None:
    if not await context.is_admin():
        return None
    users, now = await context.client.users.list(), context.clock.wall()
    return {each.name: each.stacks for each in users if each.role is UserRole.OPERATOR and each.ends_at > now}


def _get_schedule(service: Service) -> str:
    schedule = service.spec.mode.schedule if isinstance(service.spec.mode, ReplicatedJob) else None
    return "" if schedule is None else f"{schedule.cron} {schedule.time_zone}"


def _summarize_process(
    app: str, service: Service, status: ServiceStatus | None, last_run: Task | None, *, is_failing: bool
) -> AppProcess:
    return AppProcess(
        name=service.name.removeprefix(f"{app}_"),
        service=service.name,
        running=count_reachable(status, is_failing=is_failing) if status else 0,
        desired=status.desired if status else 0,
        is_job=is_job(service.spec),
        is_asleep=is_asleep(service),
        schedule=_get_schedule(service),
        last_run_at=last_run.meta.created_at if last_run else 0.0,
        last_run_state=last_run.status.state.name.lower() if last_run else "",
    )


def _choose_url(app: str, addresses: Iterable[PublishedAddress]) -> str:
    best = choose_main_address(app, addresses)
    return "" if best is None else f"{best.scheme}://{best.authority}{best.path}"
