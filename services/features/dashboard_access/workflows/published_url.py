"""Finds the address of the published dashboard."""

from __future__ import annotations

from swarmbus.client.client import Client
from swarmbus.features.dashboard_access.core.service import list_dashboard_services, read_site


async def find_published_url(client: Client) -> str | None:
    """Return the dashboard's origin, such as ``https://dashboard.example.org``, or None if it isn't published.

    A user who is limited to stacks can't see the dashboard's service, and always gets None.
    """
    sites = (read_site(each.spec) for each in list_dashboard_services(await client.services.list()))
    return next((site.url for site in sites if site is not None), None)
