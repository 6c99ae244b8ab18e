"""Decides which stored images a user with the operator role can upload and run.

An operator uploads by running fixed commands in a task of the stack image store (``stack_image_store``), and can run no
other command there.

Invariants:

- The command is rebuilt from validated parts, so nothing else in the user's request reaches the task.
- A user who is limited to stacks can refer only to those stacks' part of the store, and to the images that their
  services already have or had in an admin's release.
- An operator can't name a new image on a loopback or link-local address, except in an image store.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from swarmbus.kit.errors import InvalidArgument, PermissionDenied, Problem
from swarmbus.kit.messages.exec import Act, RunCommand
from swarmbus.kit.model.networking.route_costs import TASK_PORTS
from swarmbus.kit.model.objects import Service, get_spec_stack, get_stack_name
from swarmbus.kit.model.security.registry_addresses import is_local_host, split_registry
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import matches_any_stack, may_access_stack
from swarmbus.kit.model.syntax.image_names import (
    CLUSTER_IMAGES_PORT,
    STACK_IMAGES_PORT,
    STACK_PEERS_PORT,
    find_image_stack,
    is_stack_name,
    parse_registry_host,
)
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.stack_image_store import STORE_COMMAND, StoreOperation
from swarmbus.kit.model.workloads.store_addresses import (
    locate_image,
    map_store_addresses,
)
from swarmbus.kit.model.workloads.system_tasks import ImageStore, classify_system_task

STORE_PORTS: Final = frozenset({CLUSTER_IMAGES_PORT, CLUSTER_IMAGES_PORT + 1, STACK_IMAGES_PORT, STACK_PEERS_PORT})
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_IMAGE_ID: Final = re.compile(r"(sha256:)?[0-9a-f]{1,64}|(.*[/@])?sha256:[0-9a-f]{1,63}|@.*")
"""An engine also accepts a prefix of a local image's ID as a name, and a short prefix is easy to guess."""
_LOOPBACK: Final = re.compile(r"(.*\.)?localhost\.?|127\.[0-9.]*|0\.0\.0\.0|\[.*\]", re.IGNORECASE)


def authorize_store_command(user: User, act: Act) -> RunCommand:
    """Return the command to run in the stack image store. Raises PermissionDenied or InvalidArgument."""
    assert isinstance(act, RunCommand), "the caller has checked is_store_command"
    match act.argv[len(STORE_COMMAND) :]:
        case (StoreOperation.TAKE, stack):
            arguments: tuple[str, ...] = (StoreOperation.TAKE.value, stack)
        case (StoreOperation.HELD | StoreOperation.FETCH | StoreOperation.MANIFEST as operation, stack, digest) if (
            _DIGEST.fullmatch(digest)
        ):
            arguments = (operation, stack, digest)
        case (StoreOperation.COPY, stack, image):
            if not (source := find_image_stack(image)):
                raise PermissionDenied(
                    f"only admins can copy an image that belongs to no stack: {user.name} is an operator"
                )
            check_stack_upload(user, source)
            arguments = (StoreOperation.COPY.value, stack, image)
        case _:
            raise InvalidArgument.at("act.argv", "is not a valid command for the stack image store")
    check_stack_upload(user, stack)
    # All stacks that match the same name pattern of the user share one image storage limit. Otherwise, the user could
    # get more space by deploying under new stack names.
    group = next(
        (each for each in sorted(user.stacks, key=is_stack_name, reverse=True) if matches_any_stack(stack, (each,))),
        stack,
    )
    return RunCommand(argv=(*STORE_COMMAND, *arguments, f"--shared-with={group}"), input=len(arguments) == 2)


def check_stack_upload(user: User, stack: str) -> None:
    """Reject access to a stack's part of the store, unless the stack is one of the user's."""
    if not is_stack_name(stack):
        raise InvalidArgument.at("stack", "is not a valid stack name", stack[:80])
    if not may_access_stack(stack, user.stacks):
        raise PermissionDenied(f"{user.name} has access only to the images of {', '.join(user.stacks)}")


def collect_images(services: Iterable[Service], *, driver: str = "") -> frozenset[str]:
    """Return the images that the services already have, optionally only with one driver.

    The fake driver's images are omitted, because they are never checked, so any operator can name any image there.
    """
    specs = (spec for each in services for spec in (each.spec, each.previous_spec) if spec is not None)
    checked = (spec for spec in specs if spec.task.driver != "fake" and driver in {"", spec.task.driver})
    return frozenset(spec.task.container.image for spec in checked)


def find_foreign_images(user: User, images: Iterable[str], services: Collection[Service]) -> Iterator[Problem]:
    """Yield a problem for each image that may be stored for another stack or for the cluster.

    ``services`` are all services of the cluster. The problem is the same whether the image exists or not.
    """
    ports = STORE_PORTS | _find_cluster_store_ports(services)
    addresses = map_store_addresses(services)
    for image in images:
        if matches_any_stack(find_image_stack(image), user.stacks):
            continue
        host, _, port = parse_registry_host(locate_image(image, addresses)).rpartition(":")
        number = int(port) if port.isascii() and port.isdecimal() and len(port) < 256 else 0
        # Reject an image whose registry port belongs to one of the cluster's image stores, whatever the host name,
        # because any name may resolve to the node itself. On loopback, also reject the ports that are assigned to
        # tasks, because the stores' tasks listen there too.
        if number in ports or (number in TASK_PORTS and _LOOPBACK.fullmatch(host)):
            hint = "upload it with `swarmctl image push --stack STACK`, and use the name that the command prints"
            yield Problem(path="task.container.image", reason="is not an image of your stacks", value=image, hint=hint)
        elif _IMAGE_ID.fullmatch(image):
            hint = "if it is a name, add a tag such as :latest"
            reason = "could be the ID of any image on a node"
            yield Problem(path="task.container.image", reason=reason, value=image, hint=hint)


def find_image_denial(spec: ServiceSpec, old: ServiceSpec | None, services: Collection[Service]) -> str:
    """Return the reason that an operator's service can't have its images or ports, or an empty string.

    A node downloads an application from the port in its name, so that port must belong to an image store.
    """
    published = {port.published_port for port in spec.endpoint.ports}
    published -= {port.published_port for port in (() if old is None else old.endpoint.ports)}
    if reserved := sorted(published & STORE_PORTS):
        return f"port {reserved[0]} is reserved for the image stores"
    image = spec.task.container.image
    if spec.task.driver == "docker" and (denial := find_registry_denial(image, services)):
        # An admin may have chosen a local registry. A one-off task has the image of another service of its stack.
        siblings = (each for each in services if get_stack_name(each) == get_spec_stack(spec))
        return "" if image in collect_images(siblings, driver="docker") else denial
    if not image or not is_confined(spec.task) or find_image_stack(image):
        return ""
    # Trust only the images of process services. A container's image proves nothing, because an operator can set it to
    # any image.
    hosts = {f"127.0.0.1:{port}" for port in _find_cluster_store_ports(services)}
    host = parse_registry_host(locate_image(image, map_store_addresses(services)))
    if image in collect_images(services, driver="process") or host in hosts:
        return ""
    return f"{image} is not an application in one of the image stores"


def find_registry_denial(image: str, services: Collection[Service]) -> str:
    """Return the reason that an operator can't direct a node's requests at an image's registry, or an empty string."""
    host = split_registry(image)[0]
    if not is_local_host(host):
        return ""
    port = split_registry(locate_image(image, map_store_addresses(services)))[1]
    ports = {CLUSTER_IMAGES_PORT, STACK_IMAGES_PORT, *_find_cluster_store_ports(services)}
    if host in {"127.0.0.1", "localhost"} and port in map(str, ports):
        return ""
    return f"only admins can use a registry on a loopback or link-local address, such as {image.partition('/')[0]}"


def _find_cluster_store_ports(services: Iterable[Service]) -> frozenset[int]:
    stores = (each for each in services if isinstance(classify_system_task(each.spec), ImageStore))
    return frozenset(port.published_port for each in stores for port in each.spec.endpoint.ports) - {0}
