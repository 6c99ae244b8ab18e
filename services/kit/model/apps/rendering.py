"""Derives the specs of an application's processes from its record.

A label of each spec names the parts that were derived. Rendering replaces only those, so manual edits of a service
remain, and a spec that a rollback restores gets the current entries.

Invariant: an admin-only process receives only approved entries. A variable such as ``LD_PRELOAD`` can run code, so an
operator could otherwise control the process by setting one before an admin deploys the application.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.model.apps.app import App, AppEntry, Domain, Maintenance, Variable
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY, AdminOnly
from swarmbus.kit.model.security.app_sharing import format_share_command, is_unconfined
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_domains import with_domains
from swarmbus.kit.model.workloads.app_variables import with_app_variables
from swarmbus.kit.model.workloads.chosen_port import find_site


def render_changed(
    specs: Sequence[ServiceSpec], app: App, changed: Sequence[AppEntry], admin_only: AdminOnly
) -> Sequence[ServiceSpec]:
    """Return the processes' specs after a change. Only a change to a variable replaces their tasks."""
    if any(isinstance(entry, Variable) for entry in changed):
        specs = [render_variables(spec, app, admin_only) for spec in specs]
    return render_routes(specs, app, admin_only) if select_routes(changed) else specs


def render_variables(spec: ServiceSpec, app: App, admin_only: AdminOnly = HOST_ACCESS_ONLY) -> ServiceSpec:
    """Return a process's spec with the variables. Raises PermissionDenied if it must not receive one of them."""
    if app.unapproved and (privilege := admin_only.describe(spec)):
        name = get_spec_stack(spec)
        error = PermissionDenied(
            f"service {spec.annotations.name} {privilege}, so it can receive only variables that an "
            f"admin set, unlike {', '.join(sorted(app.unapproved))}"
        )
        error.add_note(
            f"as an admin, review `swarmctl env ls {name}`, and then set or unset these variables in one command"
        )
        if is_unconfined(spec):
            error.add_note(f"to let operators change the application, an admin runs {format_share_command(name)}")
        raise error
    return with_app_variables(spec, app.environment)


def render_routes(specs: Sequence[ServiceSpec], app: App, admin_only: AdminOnly) -> list[ServiceSpec]:
    """Return a stack's specs with the domains and the maintenance mode of its site.

    Raises PermissionDenied if that changes an admin-only site, and no admin has set one of them.
    """
    if (site := find_site(specs)) is None:
        return list(specs)
    routed = with_domains(site, app.hosts, app.redirects, maintenance=app.maintenance is not None)
    unapproved = sorted(entry.describe() for entry in select_routes(app.entries.values()) if not entry.is_approved)
    if unapproved and routed != site and (privilege := admin_only.describe(site)):
        raise PermissionDenied(
            f"service {site.annotations.name} {privilege}, so only an admin can set its {', '.join(unapproved)}",
            hint=f"as an admin, review `swarmctl app info {get_spec_stack(site)}`, and then repeat or revert that change",
        )
    return [routed if spec is site else spec for spec in specs]


def select_routes(entries: Iterable[AppEntry]) -> list[Domain | Maintenance]:
    return [entry for entry in entries if isinstance(entry, Domain | Maintenance)]
