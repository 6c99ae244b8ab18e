"""Adds ``client.releases`` and the deployment workflows to the Python API."""

from __future__ import annotations

from swarmbus.client.api_part import ApiPart

_NAMES = ("DeployChange", "DeployFailed", "DeployResult", "deploy_stack")

PART = ApiPart(
    client_attributes={"releases": "swarmbus.client.releases:Releases"},
    public_names={name: f"swarmbus.releases.workflows.deploy:{name}" for name in _NAMES},
)
