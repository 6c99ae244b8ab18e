"""Identifies the applications that need ``swarmctl app share``, and defines its changes to stored objects."""

from __future__ import annotations

from collections.abc import Container, Iterable

from msgspec.structs import replace

from swarmbus.kit.model.objects import Network, Secret, Service, get_stack_name
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import SHARED_LABEL, get_allowed_stack_patterns
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.confinement import is_confined

_LOOPBACK_URL = compile_lazily(
    r"(?:jdbc:)?([a-z][a-z0-9+]*)://(?:[^/@]*@)?(?:localhost|127\.0\.0\.1)(?::(\d{1,5}))?(?:[/?]|$)"
)
_SERVER_HOST = compile_lazily(
    r"(?:DB|DATABASE|PG|POSTGRES|SQL|REDIS|MONGO|SMTP|MAIL)\w*HOST=(?:localhost|127\.0\.0\.1)"
)


def is_unconfined(spec: ServiceSpec) -> bool:
    return spec.task.driver == "process" and not is_confined(spec.task)


def names_loopback_server(name: str, value: str, published: Container[str] = ()) -> bool:
    """Return whether a variable has the address of a server on the node's loopback, which confinement hides.

    An HTTP URL is often only an allowed origin, so it counts only with one of the ``published`` ports of other services.
    """
    if url := _LOOPBACK_URL.match(value):
        return url[1] not in {"http", "https", "ws"} or url[2] in published
    return bool(_SERVER_HOST.search(f"{name}={value}"))


def list_unshared_apps(services: Iterable[Service]) -> list[str]:
    """Return the applications that have an unconfined process, or one that a rollback of its service would restore."""
    processes = (each for each in services if is_app_process(each.spec))
    found = (x for x in processes if any(map(is_unconfined, filter(None, (x.spec, x.previous_spec)))))
    return sorted(set(map(get_stack_name, found)) - {""})


def format_share_command(app: str) -> str:
    return f"`swarmctl app share {app}`"


def without_previous_spec(service: Service) -> Service:
    return replace(service, previous_spec=None, previous_spec_version=0)


def with_shared_stack[SharedT: (Secret, Network)](item: SharedT, stack: str) -> SharedT:
    labels: dict[str, str] = item.spec.annotations.labels
    stacks = ",".join(dict.fromkeys((*get_allowed_stack_patterns(labels), stack)))
    shared = replace(item.spec.annotations, labels={**labels, SHARED_LABEL: stacks})
    return replace(item, spec=replace(item.spec, annotations=shared))
