"""Finds the variables that setup derived from a site's address, and plans their new values."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from swarmbus.features.applications.core.derived_values import find_derivations
from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.setup.model import AppState, SetupItem
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.networking.ingress import list_hostnames
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT, find_site
from swarmbus.operations.context import Context
from swarmbus.operations.reachability import find_public_hosts


def find_site_service(services: Sequence[Service]) -> Service | None:
    site = find_site([each.spec for each in services])
    return next((each for each in services if each.spec is site), None)


async def fetch_derivations(context: Context, site: Service | None, variables: App) -> dict[str, Derivation]:
    addresses = []
    if site is not None and variables.variables:
        nodes, public = await context.client.nodes.list(stale=True), await find_public_hosts(context, [site.spec])
        addresses = [
            Derivation(
                url=f"{each.scheme}://{replace(each, is_http=True).authority}{each.path.rstrip('/')}",
                is_named=bool(list_hostnames(each.port.ingress)),
            )
            for node in nodes
            for each in (*list_published_addresses(site, [node], public), *list_published_addresses(site, [node]))
            if each.host and each.host not in variables.hosts
        ]
    return find_derivations(variables, dict.fromkeys(addresses))


async def list_outdated_items(
    context: Context, existing: Sequence[Service], variables: App, state: AppState
) -> list[SetupItem]:
    """Return a setup item for each derived variable that lacks the address of this deployment."""
    items = []
    derivations = await fetch_derivations(context, find_site_service(existing), variables) if state.url else {}
    for name, old in derivations.items():
        new = old.move_to(state.url, is_named=state.has_named_host)
        if (value := new.render(name, state.domains)) != variables.environment[name]:
            has_port = state.chosen_port and f":{state.chosen_port}" in value
            values = {name: value, **({PUBLISHED_PORT: str(state.chosen_port)} if has_port else {})}
            reason = "it has an earlier address of the site"
            items.append(SetupItem(name, reason, values=values, derivation=new, fixes=(Fixable.HOST,)))
    return items
