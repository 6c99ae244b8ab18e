"""Plans the import of a Docker Swarm cluster, without I/O. ``swarmctl import docker`` applies the plan.

Invariants:

- Existing objects are unchanged, except that missing node labels are added.
- A service is created only if all its dependencies exist.
- A service isn't created if it could start without its data (``import_volumes``).
- Repeating an import changes nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.cli.subcommands.import_volumes import check_volumes
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import Annotations, ConfigSpec, NetworkSpec, ServiceSpec
from swarmbus.kit.state.view import StoreView
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.json import Json, read_object_strictly
from swarmbus.web.core.networks import parse_network_spec

VXLAN_IDS = "com.docker.network.driver.overlay.vxlanid_list"
"""A network option that Docker uses internally."""
SIGNS = {"create": "+", "label": "~", "leave": "=", "miss": "!"}

_JOBS = frozenset({"ReplicatedJob", "GlobalJob"})
_SKIPPED_JOB_REASON = "this job would run again; to import it, specify its name"

Ids = Mapping[tuple[str, str], str]
"""The IDs of this cluster's objects, by type and name."""


class DockerSwarmState(Struct, frozen=True, kw_only=True):
    """The objects that the Docker API returns."""

    nodes: list[Json]
    networks: list[Json]
    configs: list[Json]
    secrets: list[Json]
    services: list[Json]
    tasks: list[Json]


class ImportStep(Struct, frozen=True, kw_only=True):
    verb: str
    """The action: "create" the object, "label" a node, "leave" the object as it is, or "miss" if it can't be imported."""
    noun: str
    name: str
    why: str = ""
    spec: NetworkSpec | ConfigSpec | None = None
    service: Json = field(default_factory=dict)
    """The service spec in Docker's format.

    It is converted only after the objects that it refers to exist in this cluster.
    """
    labels: dict[str, str] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    is_blocked: bool = False
    """Whether the service can't start while the Docker Swarm service runs."""


def plan_import(
    docker: DockerSwarmState, existing: Ids, view: StoreView, names: Collection[str]
) -> tuple[ImportStep, ...]:
    """Return the import steps in order. ``names`` are the services to import; empty means all.

    ``view`` has this cluster's settings, nodes, and local volumes.
    """
    nodes = view.nodes.values()
    services = [each["Spec"] for each in docker.services if not names or each["Spec"]["Name"] in names]
    networks = {each["Id"]: each["Name"] for each in docker.networks}
    used = {dependency for service in services for dependency in _find_service_dependencies(service, networks)}
    steps = [
        *_plan_node_label_imports(docker.nodes, nodes),
        *(_plan_network_import(each, existing, nodes) for each in docker.networks if ("network", each["Name"]) in used),
        *(
            _plan_config_import(each["Spec"], existing)
            for each in docker.configs
            if ("config", each["Spec"]["Name"]) in used
        ),
        *(
            _plan_secret_import(each["Spec"]["Name"], existing)
            for each in docker.secrets
            if ("secret", each["Spec"]["Name"]) in used
        ),
    ]
    missing = {(step.noun, step.name) for step in steps if step.verb == "miss"}
    jobs = [] if names else [each["Name"] for each in services if _JOBS & each["Mode"].keys()]
    return (
        *steps,
        *(
            _check_service_volumes(
                _plan_service_import(each, existing, networks, missing), docker, existing, networks, view
            )
            for each in services
            if each["Name"] not in jobs
        ),
        *(ImportStep(verb="leave", noun="service", name=name, why=_SKIPPED_JOB_REASON) for name in jobs),
    )


def service_spec(service: Json, existing: Ids, networks: Mapping[str, str]) -> ServiceSpec:
    """Convert a service spec to use this cluster's IDs. Raises Unimplemented for unsupported features."""
    template = dict(service["TaskTemplate"])
    container = dict(template["ContainerSpec"])
    for key, noun in (("Secrets", "secret"), ("Configs", "config")):
        name, ref = f"{noun.capitalize()}Name", f"{noun.capitalize()}ID"
        container[key] = [
            {**each, ref: existing.get((noun, each[name]), each[ref])} for each in container.get(key) or ()
        ]
    template["ContainerSpec"] = container
    template["Networks"] = [
        {**each, "Target": existing.get(("network", networks.get(each["Target"], "")), each["Target"])}
        for each in _get_network_attachments(service)
    ]
    return parse_service_spec({**service, "TaskTemplate": template, "Networks": None}, None)


def format_import_plan(steps: Iterable[ImportStep]) -> Iterator[str]:
    for step in steps:
        yield f"{SIGNS[step.verb]} {step.verb} {step.noun} {step.name}" + (f": {step.why}" if step.why else "")
        yield from (f"  warning: {each}" for each in step.warnings)


def _get_network_attachments(service: Json) -> list[dict[str, Any]]:
    return service["TaskTemplate"].get("Networks") or service.get("Networks") or []


def _find_service_dependencies(service: Json, networks: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    container = service["TaskTemplate"].get("ContainerSpec") or {}
    yield from (("network", networks.get(each["Target"], each["Target"])) for each in _get_network_attachments(service))
    yield from (("secret", each["SecretName"]) for each in container.get("Secrets") or ())
    yield from (("config", each["ConfigName"]) for each in container.get("Configs") or ())


def _plan_node_label_imports(docker_nodes: Iterable[Json], cluster_nodes: Iterable[Node]) -> Iterator[ImportStep]:
    by_name = {node.description.hostname: node for node in cluster_nodes}
    for each in docker_nodes:
        name, labels = each["Description"]["Hostname"], each["Spec"].get("Labels") or {}
        node = by_name.get(name)
        if node is None and labels:
            yield ImportStep(
                verb="miss",
                noun="node",
                name=name,
                why=f"it has not joined this cluster; labels: {_format_labels(labels)}",
            )
        elif node is not None:
            lacking = {key: text for key, text in labels.items() if key not in node.spec.annotations.labels}
            if lacking:
                yield ImportStep(verb="label", noun="node", name=name, why=_format_labels(lacking), labels=lacking)


def _plan_network_import(found: Json, existing: Ids, nodes: Collection[Node]) -> ImportStep:
    """Return the step that imports a network.

    Its subnets aren't imported, because both clusters may run on the same hosts for a while.
    """
    name = found["Name"]
    if ("network", name) in existing:
        return ImportStep(verb="leave", noun="network", name=name)
    keys = ("Name", "Driver", "Labels", "Internal", "Attachable", "EnableIPv6")
    options = {key: text for key, text in (found.get("Options") or {}).items() if key != VXLAN_IDS}
    try:
        spec = parse_network_spec({**{key: found.get(key) for key in keys}, "Options": options}, nodes)
    except SwarmError as error:
        return ImportStep(verb="miss", noun="network", name=name, why=str(error))
    return ImportStep(verb="create", noun="network", name=name, spec=spec)


def _plan_config_import(found: Json, existing: Ids) -> ImportStep:
    name = found["Name"]
    if ("config", name) in existing:
        return ImportStep(verb="leave", noun="config", name=name)
    with read_object_strictly(found) as body:
        spec = ConfigSpec(
            annotations=Annotations(name=body.get_str("Name"), labels=body.get_str_map("Labels")),
            data=body.get_base64_bytes("Data"),
            templating=body.get_object("Templating").get_str("Name"),
        )
    return ImportStep(verb="create", noun="config", name=name, spec=spec)


def _plan_secret_import(name: str, existing: Ids) -> ImportStep:
    if ("secret", name) in existing:
        return ImportStep(verb="leave", noun="secret", name=name)
    return ImportStep(
        verb="miss",
        noun="secret",
        name=name,
        why=f"Docker does not export secrets; run swarmctl secret create {name} FILE",
    )


def _plan_service_import(
    found: Json, existing: Ids, networks: Mapping[str, str], missing: Collection[tuple[str, str]]
) -> ImportStep:
    name = found["Name"]
    if ("service", name) in existing:
        return ImportStep(verb="leave", noun="service", name=name)
    lacking = sorted(
        {" ".join(dependency) for dependency in _find_service_dependencies(found, networks) if dependency in missing}
    )
    if lacking:
        return ImportStep(verb="miss", noun="service", name=name, why=f"it requires {', '.join(lacking)}")
    try:
        service_spec(found, existing, networks)
    except SwarmError as error:
        return ImportStep(verb="miss", noun="service", name=name, why=str(error))
    return ImportStep(verb="create", noun="service", name=name, service=found)


def _check_service_volumes(
    step: ImportStep, docker: DockerSwarmState, existing: Ids, networks: dict[str, str], view: StoreView
) -> ImportStep:
    if step.verb != "create":
        return step
    spec = service_spec(step.service, existing, networks)
    service_id = next(each["ID"] for each in docker.services if each["Spec"]["Name"] == step.name)
    tasks = (each for each in docker.tasks if each.get("ServiceID") == service_id)
    hosts = {each.get("ID", ""): each["Description"]["Hostname"] for each in docker.nodes}
    checks = dict.fromkeys(check_volumes(view, spec, tasks, hosts))
    if rejection := next((each.text for each in checks if each.rejects), ""):
        return ImportStep(verb="miss", noun="service", name=step.name, why=rejection)
    return replace(step, warnings=tuple(each.text for each in checks), is_blocked=any(each.blocks for each in checks))


def _format_labels(labels: Mapping[str, str]) -> str:
    return ", ".join(f"{key}={text}" if text else key for key, text in sorted(labels.items()))
