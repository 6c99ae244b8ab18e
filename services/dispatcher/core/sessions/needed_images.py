"""Derives the images that the cluster needs from everything that can still start a task."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.base.stack_history import RecordedImages, list_recorded_images
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.needed_images import NeededImageList
from swarmbus.kit.model.ids import ResourceId, ServiceId
from swarmbus.kit.model.objects import Resource, Service, Task, get_stack_name
from swarmbus.kit.model.workloads.build_tasks import is_build_task
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.store_addresses import (
    locate_image,
    map_store_addresses,
)
from swarmbus.kit.model.workloads.system_tasks import ImageStore, StackImageStore, classify_system_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import StoreView

NAME_LENGTH_MAX: Final = 512
"""No registry has an image with a longer name."""
LIST_BYTES_MAX: Final = 3 << 20
"""Keeps the list within one heartbeat reply."""


class _ServiceImages(NamedTuple):
    current: tuple[str, ...]
    previous: tuple[str, ...]
    stack: str


class NeededImageIndex:
    """Computes the list on demand, and examines only the objects that have changed since the last time."""

    def __init__(self, view: StoreView) -> None:
        self._view = view
        self._changed_services = set(view.services)
        self._changed_resources = set(view.resources)
        self._services: dict[ServiceId, _ServiceImages] = {}
        self._records: dict[ResourceId, list[RecordedImages]] = {}
        self._list: NeededImageList | None = None
        self.stores: dict[ServiceId, bool] = {}
        """The services of the image stores as of ``get_list``, each with whether it stores the images of stacks."""
        self._addresses = map_store_addresses(())

    def on_store_event(self, event: ObjectChangeEvent) -> None:
        changed = event.object
        if isinstance(changed, Service):
            self._changed_services.add(changed.id)
        elif isinstance(changed, Resource):
            self._changed_resources.add(changed.id)
        elif isinstance(changed, Task) and (event.old is None or event.new is None or changed.status.state.terminal):
            self._changed_services.add(changed.service_id)

    def locate(self, image: str) -> str:
        """Return the name by which nodes pull an image."""
        self._update_services()
        return locate_image(image, self._addresses)

    def get_list(self) -> NeededImageList:
        self._update_services()
        while self._changed_resources:
            self._update_resource(self._changed_resources.pop())
        if self._list is None:
            self._list = self._build_list()
        return self._list

    def _update_services(self) -> None:
        if not self._changed_services:
            return
        while self._changed_services:
            self._update_service(self._changed_services.pop())
        addresses = map_store_addresses(self._view.services[service_id] for service_id in sorted(self.stores))
        if addresses != self._addresses:
            self._addresses = addresses
            self._list = None

    def _update_service(self, service_id: ServiceId) -> None:
        before = self._services.pop(service_id, None), self.stores.pop(service_id, None)
        if (service := self._view.services.get(service_id)) is not None:
            self._services[service_id] = _find_service_images(self._view, service)
            if isinstance(kind := classify_system_task(service.spec), ImageStore | StackImageStore):
                self.stores[service_id] = isinstance(kind, StackImageStore)
        if before != (self._services.get(service_id), self.stores.get(service_id)):
            self._list = None

    def _update_resource(self, resource_id: ResourceId) -> None:
        before, resource = self._records.pop(resource_id, None), self._view.resources.get(resource_id)
        readers = (list_recorded_images, *(part.list_recorded_images for part in load_parts(RulesPart)))
        if resource and (found := [*read(resource) for read in readers]):
            self._records[resource_id] = found
        if before != self._records.get(resource_id):
            self._list = None

    def _build_list(self) -> NeededImageList:
        services = self._services.values()
        records = sorted((*found for found in self._records.values()), reverse=True)
        current = {*each.current for each in services}
        current.update(image for each in records if each.is_active for _, image in each.images)
        # A rollback turns the failed version into the previous spec. It must not take the space that its fix needs.
        failed = {image for each in records if each.is_rolled_back for _, image in each.images}
        failed -= {image for each in records if not each.is_rolled_back for _, image in each.images}
        previous = {*each.previous for each in services} - failed
        previous.update(self._find_previous_versions(records))
        older = [image for each in records for _, image in each.images]
        current = set(map(self.locate, current))
        previous = set(map(self.locate, previous))
        ordered = dict.fromkeys((*sorted(current), *sorted(previous), *map(self.locate, older)))
        size, listed, is_complete = 0, [], True
        for image in (each for each in ordered if 0 < len(each) <= NAME_LENGTH_MAX and each.isascii()):
            size += len(image) + 3
            if size <= LIST_BYTES_MAX:
                listed.append(image)
            elif image in current or image in previous:
                is_complete = False
        rollback = tuple(each for each in listed if each not in current)
        stacks = sorted({each.stack for each in services if each.stack})
        return NeededImageList(
            current=tuple(each for each in listed if each in current),
            rollback=rollback,
            is_complete=is_complete,
            optional_count=sum(each not in previous for each in rollback),
            has_cluster_store=False in self.stores.values(),
            has_stack_store=True in self.stores.values(),
            stacks=tuple(stacks) if size + sum(len(each.encode()) + 3 for each in stacks) <= LIST_BYTES_MAX else None,
        )

    def _find_previous_versions(self, newest_first: Iterable[RecordedImages]) -> Iterator[str]:
        """Yield each service's last image that worked, apart from the one that it has now."""
        found = set()
        for name, image in (*each.images for each in newest_first if each.has_worked):
            service = self._view.find_service_by_name(name)
            if name not in found and (service is None or service.spec.task.container.image != image):
                found.add(name)
                yield image


def _find_service_images(view: StoreView, service: Service) -> _ServiceImages:
    image = service.spec.task.container.image
    current, previous = {image}, set[str]()
    if service.previous_spec is not None:
        (previous if get_canary_status(service) is None else current).add(service.previous_spec.task.container.image)
    by_version = {number: each.task.container.image for number, each in view.get_spec_versions(service.id).items()}
    if not current.issuperset(by_version.values()):
        unfinished = (each for each in view.tasks_of_service(service.id).values() if not each.status.state.terminal)
        current.update(by_version.get(each.spec_version, image) for each in unfinished)
    stack = "" if is_build_task(service.spec.task) else get_stack_name(service)
    return _ServiceImages(tuple(sorted(current)), tuple(sorted(previous)), stack)
