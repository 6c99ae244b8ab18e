"""Builds a ServiceSpec for common cases in a single call."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.networking.ingress import to_stored_label_key
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    Placement,
    PortConfig,
    Replicated,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)


def service_spec(
    name: str,
    *,
    command: Iterable[str] = (),
    image: str = "",
    replicas: int | None = 1,
    driver: str = "",
    ports: Iterable[str | PortConfig] = (),
    env: Mapping[str, str] | None = None,
    labels: Mapping[str, str] | None = None,
    constraints: Iterable[str] = (),
    limits: Resources = Resources(),
    reservations: Resources = Resources(),
    restart: RestartPolicy = RestartPolicy(),
    update: UpdateConfig = UpdateConfig(),
) -> ServiceSpec:
    """Return a service spec.

    ``replicas=None`` creates a global service, with one task on every suitable node. The default ``driver`` is docker
    if there is an image, and process otherwise. Ports use the swarmctl format, such as ``"8080:80"``. With an image,
    ``command`` replaces the image's command but not its entry point. Raises InvalidArgument.

    >>> spec = service_spec("web", command=("python3", "-m", "http.server", "{{.Task.Port}}"), ports=["8080:80"], replicas=3)
    >>> spec.task.driver, spec.endpoint.ports[0].published_port
    ('process', 8080)
    """
    arguments = tuple(command)
    chosen = driver or ("docker" if image else "process")
    if chosen == "process" and image:
        raise InvalidArgument.at("image", "is not supported by the process driver", image, "specify only a command")
    container = ContainerSpec(
        image=image,
        command=() if image else arguments,
        args=arguments if image else (),
        env=tuple(f"{key}={value}" for key, value in (env or {}).items()),
    )
    return ServiceSpec(
        annotations=Annotations(
            name=name, labels={to_stored_label_key(key): value for key, value in (labels or {}).items()}
        ),
        mode=Global() if replicas is None else Replicated(replicas=replicas),
        task=TaskSpec(
            driver=chosen,
            container=container,
            resources=ResourceRequirements(limits=limits, reservations=reservations),
            restart=restart,
            placement=Placement(constraints=tuple(constraints)),
        ),
        endpoint=EndpointSpec(ports=tuple(p if isinstance(p, PortConfig) else parsing.port(p, "ports") for p in ports)),
        update=update,
    )
