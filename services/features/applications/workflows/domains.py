"""Changes an application's domains and maintenance mode. Each change is one release.

Each function returns False if no process changes. Processes that fail are recorded in ``deployment.failures``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import reduce

from msgspec.structs import replace

from swarmbus.features.applications.core.derived_values import is_address_list, is_address_variable, lists_host
from swarmbus.features.applications.core.domain_names import parse_domain
from swarmbus.features.applications.core.setup.model import format_env_command
from swarmbus.features.applications.workflows.app_lookup import fetch_app_processes
from swarmbus.features.applications.workflows.build_inputs import (
    NeedsRebuild,
    list_changed_build_inputs,
)
from swarmbus.features.applications.workflows.checks.allowed_hosts import append_host
from swarmbus.features.applications.workflows.derived_variables import fetch_derivations, find_site_service
from swarmbus.features.applications.workflows.settings import change_settings
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import App, AppChange, Maintenance, Trust, Variable
from swarmbus.kit.model.cluster_specs import ACME_DISABLED_LABEL, LETS_ENCRYPT
from swarmbus.kit.model.networking.ingress import ANY, get_acme_hosts_by_secret, get_routed_hostnames
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.workloads.app_domains import PROXY_LABEL, is_in_maintenance, with_domains, without_domains
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_app_processes
from swarmbus.releases.workflows.deploying.deployment import Deployment, in_turn


async def fetch_site(context: Context, app: str) -> Service:
    """Return the process that visitors use. Raises NotFound or FailedPrecondition."""
    if (site := find_site_service(await fetch_app_processes(context, app))) is None:
        raise FailedPrecondition(
            f"application {app} has no process that publishes a port", hint="add a web process, and deploy again"
        )
    return site


@in_turn
async def add_domains(
    deployment: Deployment, app: str, hosts: Sequence[str], *, is_redirect: bool = False, will_rebuild: bool = False
) -> bool:
    """Serve a site at these hosts over HTTPS, or redirect them. If necessary, the leader selects the default ACME server.

    Without ``will_rebuild``, raises NeedsRebuild if the build has a variable that follows the domains.
    """
    context, hosts = deployment.context, list(dict.fromkeys(map(parse_domain, hosts)))
    site, variables = await fetch_site(context, app), await _fetch_for_change(context, app)
    new = {*hosts} - _list_hosts(site.spec)
    for other in await context.client.services.list():
        if taken := new & _list_hosts(other.spec):
            raise FailedPrecondition(
                f"cannot add {min(taken)} to {app}: service {other.name} already serves it",
                hint="remove it there first, or choose another name",
            )
    routed, note = with_domains(site.spec, hosts), context.output.print_to_stderr
    if get_acme_hosts_by_secret(routed):
        await _check_acme_server(context)
    is_changed = await _change_domains(
        deployment, app, site, variables, add=hosts, is_redirect=is_redirect, will_rebuild=will_rebuild
    )
    if not deployment.failures and PROXY_LABEL in routed.annotations.labels.keys() - site.spec.annotations.labels:
        note(
            "gateways now replace X-Forwarded headers: behind your own proxy or CDN, set the port option trusted-proxy"
        )
    return is_changed


@in_turn
async def remove_domains(deployment: Deployment, app: str, hosts: Sequence[str], *, will_rebuild: bool = False) -> bool:
    context, hosts = deployment.context, list(dict.fromkeys(map(parse_domain, hosts)))
    site, variables = await fetch_site(context, app), await _fetch_for_change(context, app)
    declared, stored = _list_hosts(without_domains(site.spec)), (*variables.hosts, *variables.redirects)
    for host in hosts:
        reason = f"the stack file of {app} sets {host}: remove it from the port's options, and deploy again"
        if host not in stored and host in declared:
            raise FailedPrecondition(reason)
        if host not in stored:
            raise NotFound(f"{app} has no domain {host!r}; its domains: {', '.join(stored) or 'none'}")
        if host in declared:
            context.output.print_to_stderr(f"warning: {reason}")
    return await _change_domains(deployment, app, site, variables, remove=hosts, will_rebuild=will_rebuild)


async def remove_unserved_domains(context: Context, app: str, hosts: Sequence[str]) -> bool:
    """Remove domains if they are stored for an application without a site, and return whether they were."""
    if find_site_service(await list_app_processes(context, app)):
        return False
    variables = await _fetch_for_change(context, app)
    if is_stored := {*hosts} <= {*variables.hosts, *variables.redirects}:
        await store_app_change(context.client, app, AppChange(remove=variables.build_domains(hosts)))
    return is_stored


@in_turn
async def set_maintenance(deployment: Deployment, app: str, on: bool) -> bool:
    """Make gateways respond to the site's requests with status 503, or stop that. Its tasks keep running."""
    site = await fetch_site(deployment.context, app)
    await _fetch_for_change(deployment.context, app)
    source = f"app maintenance {'on' if on else 'off'}"
    change = AppChange(put=(Maintenance(),)) if on else AppChange(remove=(Maintenance(),))
    is_changed = await change_settings(deployment, app, source, change)
    if not on and is_in_maintenance(without_domains(site.spec)):
        raise FailedPrecondition(
            f"{app} is still in maintenance mode, because {site.name} has that port option",
            hint="remove the option or label `maintenance` from the service and its stack file",
        )
    return is_changed


async def _fetch_for_change(context: Context, app: str) -> App:
    if await context.get_role() is UserRole.VIEWER:
        raise PermissionDenied(f"a viewer cannot change {app}: ask an operator of its stack")
    return await fetch_app(context.client, app)


def _list_hosts(spec: ServiceSpec) -> set[str]:
    return {*get_routed_hostnames(port.ingress) for port in list_served_ports(spec)} - {ANY}


async def _check_acme_server(context: Context) -> None:
    """State the terms of the default ACME server if it applies. Raises FailedPrecondition if ACME is turned off."""
    cluster, terms = await context.client.clusters.get(), "its terms of service: https://letsencrypt.org/repository/"
    if cluster.spec.acme.directory:
        return
    if (await context.client.whoami()).stacks:  # The cluster's settings are hidden from this user.
        context.output.print_to_stderr(f"a cluster without an ACME server selects Let's Encrypt, which accepts {terms}")
        return
    if cluster.acme_account is not None or ACME_DISABLED_LABEL in cluster.spec.annotations.labels:
        command = f"`swarmctl cluster update --acme-directory {LETS_ENCRYPT}`"
        raise FailedPrecondition(
            "cannot order a certificate: an admin has turned off automatic certificates",
            hint=f"an admin can select Let's Encrypt with {command}, which accepts {terms}",
        )
    context.output.print_to_stderr(f"using Let's Encrypt for the cluster's certificates, which accepts {terms}")


async def _change_domains(
    deployment: Deployment,
    app: str,
    site: Service,
    variables: App,
    *,
    add: Sequence[str] = (),
    remove: Sequence[str] = (),
    is_redirect: bool = False,
    will_rebuild: bool,
) -> bool:
    context, note = deployment.context, deployment.context.output.print_to_stderr
    change = AppChange(
        put=variables.build_domains(add, is_redirect=is_redirect), remove=variables.build_domains(remove)
    )
    changed = variables.apply(change)
    domains, is_approved = changed.hosts, all(domain.is_approved for domain in changed.domains)
    derivations, values = await fetch_derivations(context, site, variables), {}
    current, unapproved = variables.environment, variables.unapproved
    for name, derivation in derivations.items():
        if (value := derivation.render(name, domains)) != current[name]:
            values[name] = value
            trust = Trust.APPROVED if is_approved and name not in unapproved else Trust.OPERATOR
            change = replace(
                change, put=(*change.put, Variable(name=name, value=value, derivation=derivation, trust=trust))
            )
    derived = {name: values.get(name, current[name]) for name in derivations}  # An earlier rebuild may have failed.
    if derived and not will_rebuild and (stale := await list_changed_build_inputs(context, app, derived)):
        raise NeedsRebuild(
            f"nothing was changed, because {app} needs a new build for {', '.join(stale)}, which follows its domains",
            "run `swarmctl app domain` in its repository, or in its directory right after you deploy it",
            app=app,
            names=stale,
        )
    source = f"app domain {'add' if add else 'rm'} {' '.join((*add, *remove))}{' --redirect' * is_redirect}"
    is_changed = await change_settings(deployment, app, source, change)
    if deployment.failures:
        if add and (spaced := {x: value.replace(",", " ") for x, value in values.items() if is_address_list(x)}):
            note(f"  hint: if {app} separates hosts with spaces, first run `{format_env_command(app, spaced)}`")
        return is_changed
    if values:
        note(f"updated {', '.join(values)}")
    environment = parse_assignments(site.spec.task.container.env)
    own = {name: value for name, value in environment.items() if name not in derivations and is_address_variable(name)}
    for line in _list_variable_hints(app, own, domains if add and not is_redirect else (), remove):
        note(line)
    return is_changed


def _list_variable_hints(
    app: str, values: Mapping[str, str], domains: Sequence[str], removed: Collection[str]
) -> Iterator[str]:
    """Yield hints for the variables with an address that the user set."""
    for name, value in sorted(values.items()):
        is_list, missing = is_address_list(name), [each for each in domains if not lists_host(value, each)]
        if not is_list and (stale := [each for each in removed if lists_host(value, each)]):
            yield f"warning: {name} still has {stale[0]}, because you set it yourself"
        if not missing or not (is_list or missing == domains):
            continue
        yield f"warning: {name} lacks {', '.join(missing)}, and is unchanged because you set it yourself"
        has_urls = "://" in value or name.endswith(("ORIGINS", "ORIGIN", "URL"))
        items = [f"https://{each}" if has_urls else each.removeprefix("*") for each in missing]
        if "{{" not in value:  # `env set` would store a template as literal text.
            command = format_env_command(app, {name: reduce(append_host, items, value) if is_list else items[0]})
            yield f"  hint: if it is for the site's own address, run `{command}`"
