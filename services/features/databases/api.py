"""Adds the workflows of databases to the public API."""

from __future__ import annotations

from typing import Final

from swarmbus.client.api_part import ApiPart

_WORKFLOWS: Final = "swarmbus.features.databases.workflows"

PART: Final = ApiPart(
    public_names={
        "DatabaseStatus": f"{_WORKFLOWS}.status:DatabaseStatus",
        "attach_database": f"{_WORKFLOWS}.attach_api:attach_database",
        "create_database": f"{_WORKFLOWS}.management:create_database",
        "get_database_url": f"{_WORKFLOWS}.management:get_database_url",
        "list_databases": f"{_WORKFLOWS}.management:list_databases",
        "remove_database": f"{_WORKFLOWS}.management:remove_database",
        "set_database_availability": f"{_WORKFLOWS}.management:set_database_availability",
        "switch_over_database": f"{_WORKFLOWS}.management:switch_over_database",
    }
)
