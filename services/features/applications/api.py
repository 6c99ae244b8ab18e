"""Adds ``deploy_directory`` to the Python API."""

from __future__ import annotations

from swarmbus.client.api_part import ApiPart

PART = ApiPart(public_names={"deploy_directory": "swarmbus.features.applications.workflows.deploy:deploy_directory"})
