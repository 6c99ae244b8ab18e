"""Writes the stack file that is equivalent to a service that the dashboard's form creates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import yaml

from swarmbus.kit.model import specs
from swarmbus.kit.model.networking.ingress import list_hostnames
from swarmbus.kit.model.syntax.scaling_syntax import format_canary_steps, format_target_value
from swarmbus.spec import settings
from swarmbus.spec.json import Json, omit_empty_values
from swarmbus.spec.value_types import SECONDS, ValueShape
from swarmbus.web.core.spec_changes import format_exactly


def format_stack_file(spec: specs.ServiceSpec, network_ids: Mapping[str, str]) -> str:
    container, is_native = spec.task.container, spec.task.driver == "process"
    check, attached = container.health_check, {each.target for each in spec.task.networks}
    external = {
        "networks": [name for name, network_id in network_ids.items() if network_id in attached],
        "secrets": [each.secret_name for each in container.secrets],
        "configs": [each.config_name for each in container.configs],
        "volumes": [each.source for each in container.mounts],
    }
    service = {
        **({"x-driver": "process"} if is_native else {"image": container.image, "entrypoint": [*container.command]}),
        "command": [*(specs.get_argv(container) if is_native else container.args)],
        "ports": [_build_port(port) for port in spec.endpoint.ports],
        "environment": [*container.env],
        **external,
        "volumes": [f"{each.source}:{each.target}" for each in container.mounts],
        "healthcheck": check and _build_section(settings.HEALTH, check, test=[*check.test]),
        "deploy": _build_deploy(spec),
    }
    document = {
        "services": {spec.annotations.name: omit_empty_values(service)},
        **{noun: {name: {"external": True} for name in names} for noun, names in external.items() if names},
    }
    text: str = yaml.safe_dump(document, default_flow_style=None, sort_keys=False, allow_unicode=True, width=1 << 30)
    return text.replace("$", "$$")  # Otherwise, a deployment would interpolate the user's variables.


def _build_section(table: settings.SpecSectionSettings[Any], section: object, **own: object) -> Json:
    changed = {
        each.compose: [*value] if each.kind.shape is ValueShape.LIST else format_exactly(each.kind, value)
        for each in table.settings
        if each.kind.shape is not ValueShape.OWN
        and (value := getattr(section, each.field))
        and value != getattr(table.defaults, each.field)
    }
    return omit_empty_values(own) | changed


def _build_port(port: specs.PortConfig) -> Json:
    ingress = port.ingress
    tls = {"tls": "auto"} if ingress.tls_auto else {"tls-secret": ingress.tls_secret}
    options = omit_empty_values({"host": [*list_hostnames(ingress)], **tls})
    numbers = {"target": port.target_port, "published": port.published_port, "protocol": port.protocol.value}
    return omit_empty_values({**numbers, "x-ingress": options})


def _build_deploy(spec: specs.ServiceSpec) -> Json:
    deploy: Json = {}
    if isinstance(spec.mode, specs.ReplicatedJob):
        deploy["mode"] = "replicated-job"
        if schedule := spec.mode.schedule:
            deploy["x-schedule"] = {"cron": schedule.cron, "time_zone": schedule.time_zone}
    elif autoscale := spec.autoscale:
        deploy["x-autoscale"] = {
            "min": autoscale.min_replicas,
            "max": autoscale.max_replicas,
            **omit_empty_values({"target": {each.metric: format_target_value(each) for each in autoscale.targets}}),
            "scale_down_delay": format_exactly(SECONDS, autoscale.scale_down_delay_s),
        }
    elif isinstance(spec.mode, specs.Replicated) and spec.mode.replicas != 1:
        deploy["replicas"] = spec.mode.replicas
    resources, placement = spec.task.resources, spec.task.placement
    amounts = {
        name: _build_section(settings.RESOURCES, getattr(resources, name)) for name in ("limits", "reservations")
    }
    spreads = [{"spread": each.descriptor} for each in placement.preferences]
    return deploy | omit_empty_values(
        {
            "update_config": {"x-canary": format_canary_steps(spec.update.canary)} if spec.update.canary else {},
            "resources": omit_empty_values(amounts),
            "placement": _build_section(settings.PLACEMENT, placement, preferences=spreads),
        }
    )
