"""Records the images that swarmbus put on the engine, and removes them when they are no longer needed.

An image is owned if the engine didn't have its ID before this node pulled it, or if a deployment built it. Nothing
shows who pulled any other image, including those of other nodes on the same engine.

Invariants:

- Doubt keeps an image. A record that is lost or damaged only leaves images behind.
- A removal is never forced, and never extends to an image's parents.
- A record that can't be written doesn't fail a pull. It is written by the next cleanup.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from swarmbus.agent.core.cleanup import Retention, StorageUsage
from swarmbus.agent.drivers.api import DriverContext, Temporary
from swarmbus.agent.drivers.docker import image_rules
from swarmbus.agent.drivers.docker.attach import EngineError
from swarmbus.agent.drivers.docker.image_rules import EngineImage
from swarmbus.agent.drivers.docker.images import REGISTRY_TIMEOUT_S, is_registry_unreachable
from swarmbus.agent.drivers.docker.state import LocalImage
from swarmbus.kit.errors import AlreadyExists, NotFound
from swarmbus.kit.model.syntax.image_names import CLUSTER_IMAGES_PORT, STACK_IMAGES_PORT, parse_registry_host
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.json_files import read_json_or_none
from swarmbus.kit.runtime.threads import await_completion

if TYPE_CHECKING:
    from swarmbus.agent.drivers.docker.engine import DockerEngineClient

STORE_HOSTS: Final = frozenset(f"{LOOPBACK}:{port}" for port in (CLUSTER_IMAGES_PORT, STACK_IMAGES_PORT))
DISK_FULL: Final = re.compile(
    "no space left on device|disk quota exceeded|507 Insufficient Storage|no room for [0-9]+ MB more"
)
"""Matches Docker Engine's disk-full error messages, including those that it relays from the cluster's image registry."""


async def retry_after_cleanup(call: Callable[[], Awaitable[None]], free_space: Callable[[], Awaitable[object]]) -> None:
    """Call the engine. If its disk is full, free space and call it once more."""
    try:
        await call()
    except EngineError as error:
        if not DISK_FULL.search(error.message):
            raise
        await free_space()
        await call()


class _Record(msgspec.Struct):
    images: dict[str, frozenset[str]] = {}
    """The names that this node's pulls added, by the ID of each owned image."""
    pulls: dict[str, frozenset[str]] = {}
    """For each unfinished pull from a built-in store, the IDs of the images of others that the engine had before.

    Only nodes pull from those stores by digest, so the name identifies the result after a crash.
    """


class OwnedImages:
    """An ``ImageStore`` that tracks its pulls."""

    def __init__(self, engine: DockerEngineClient, context: DriverContext) -> None:
        self._engine = engine
        self._context = context
        self._file = context.state_dir / "worker" / "engine-images.json"
        self._lock = asyncio.Lock()
        """Held from a query of the engine until the record reflects the result."""
        self._pulling = Counter[str]()
        self._logins: dict[str, str] = {}
        """The login that pulled each owned image, by ID. Logins aren't stored."""
        self._inspected: dict[str, EngineImage] = {}
        self._step_sizes: dict[str, tuple[int, ...]] = {}
        self._record = read_json_or_none(self._file, _Record) or _Record()
        self._saved = msgspec.json.encode(self._record, order="sorted")

    async def find_image(self, image: str) -> LocalImage | None:
        return await self._engine.find_image(image)

    async def pull(
        self, image: str, registry_auth: str, on_progress: Callable[[str], None], *, timeout_s: float | None
    ) -> None:
        self._pulling[image] += 1
        try:
            before = await self._record_pull_start(image)
            await retry_after_cleanup(
                lambda: self._engine.pull(image, registry_auth, on_progress, timeout_s=timeout_s),
                self._context.free_space,
            )
            if before is not None:
                await self._record_pull_result(image, registry_auth, *before)
        finally:
            self._pulling -= Counter([image])

    async def _record_pull_start(self, image: str) -> tuple[frozenset[str], Mapping[str, frozenset[str]]] | None:
        """Return the IDs and, by ID, the names that belong to others, or None if the engine doesn't list them."""
        async with self._lock:
            try:
                names = await self._engine.list_image_names()
            except EngineError, NotFound:
                return None
            owned = self._record.images
            foreign = frozenset(names.keys() - owned.keys())
            if "@" in image and parse_registry_host(image) in STORE_HOSTS:
                self._record.pulls[image] = foreign
                await self._save()
            return foreign, {key: each.difference(owned.get(key, ())) for key, each in names.items()}

    async def _record_pull_result(
        self, image: str, login: str, foreign_ids: Collection[str], foreign_names: Mapping[str, frozenset[str]]
    ) -> None:
        async with self._lock:
            if (found := await self._engine.inspect_image(image)) is not None:
                if found.built_as:
                    with suppress(EngineError, NotFound):
                        await self._reconcile()
                self._claim(image, found, foreign_ids, foreign_names.get(found.id, ()))
                self._logins[found.id] = login
            self._record.pulls.pop(image, None)
            await self._save()

    def _claim(
        self, pulled: str, image: EngineImage, foreign_ids: Collection[str], foreign_names: Collection[str] = ()
    ) -> None:
        owned = self._record.images
        if image.id in owned or image.id not in foreign_ids:
            added = image_rules.select_pulled_names(pulled, image.names.difference(foreign_names))
            owned[image.id] = added.union(owned.get(image.id, ()))

    async def measure(self, retention: Retention) -> tuple[StorageUsage, ...]:
        """Return the size of all images. Those that need a query of their registry don't count as freeable."""
        if (info := self._engine.info) is None:
            return ()
        async with self._lock:
            images, used_by_containers = await self._survey()
            removable = {each.id for each in self._select(images, used_by_containers, retention, retention.stored)}
        sizes = self._step_sizes = {key: each for key, each in self._step_sizes.items() if key in images}
        for image_id in images.keys() - sizes.keys():
            with suppress(EngineError, NotFound):
                sizes[image_id] = await self._engine.list_step_sizes(image_id)
        used = image_rules.estimate_bytes(images.values(), sizes)
        left = image_rules.estimate_bytes((each for each in images.values() if each.id not in removable), sizes)
        path = self._engine.image_directory or info.root
        return (StorageUsage(kind="engine_images", path=path, used_bytes=used, freeable_bytes=max(0, used - left)),)

    async def free(self, retention: Retention) -> None:
        if self._engine.info is None:
            return
        obtainable = retention.stored | await self._find_in_registries(retention) if retention.is_urgent else ()
        async with self._lock:
            removable = self._select(*await self._survey(), retention, obtainable)
        for image in removable:
            async with self._lock:
                try:
                    await self._remove(image)
                except (AlreadyExists, EngineError, NotFound) as error:
                    self._context.log.debug("failed to remove unused image", image=image.id, reason=str(error))
                await self._save()

    def _select(
        self, images: Mapping[str, EngineImage], in_use: set[str], retention: Retention, obtainable: Collection[str]
    ) -> list[EngineImage]:
        if not retention.is_known:
            return []
        rollback = retention.rollback.difference(obtainable if retention.is_urgent else ())
        needed = image_rules.find_image_ids(images, (*retention.current, *rollback, *self._pulling))
        return image_rules.select_removable(images, self._record.images, in_use.union(needed.values()))

    async def _find_in_registries(self, retention: Retention) -> set[str]:
        """Return the otherwise removable rollback images that their external registries still have."""
        async with self._lock:
            candidates = {each.id: each for each in self._select(*await self._survey(), retention, retention.rollback)}
        found, skipped = set(), set(STORE_HOSTS)
        for name, image_id in image_rules.find_image_ids(candidates, retention.rollback - retention.stored).items():
            if (host := parse_registry_host(name)) not in skipped:
                login = self._logins.get(image_id, "")
                try:
                    await self._engine.resolve_image(name, login, timeout_s=REGISTRY_TIMEOUT_S)
                    found.add(name)
                except (EngineError, NotFound) as error:
                    if is_registry_unreachable(error):
                        skipped.add(host)
        return found

    async def _remove(self, image: EngineImage) -> None:
        # Check the names again, because a removal by ID also removes a single tag, even without force.
        latest = await self._engine.inspect_image(image.id)
        if latest is None or not latest.names <= image.names:
            return
        try:
            await self._engine.remove_image(image.id)
        except AlreadyExists as error:
            if "multiple repositories" not in error.message:
                raise
            for name in sorted(latest.names):  # The engine removes the image with its last name.
                with suppress(NotFound):
                    await self._engine.remove_image(name)
        if await self._engine.inspect_image(image.id) is None:
            self._record.images.pop(image.id, None)
            self._context.log.info("removed unused image", image=min(image.names, default=image.id))

    async def _survey(self) -> tuple[Mapping[str, EngineImage], set[str]]:
        """Return the engine's images, and the IDs of those that containers use. Raises Temporary."""
        try:
            return await self._reconcile(), {each.image_id for each in await self._engine.list_containers()}
        except (EngineError, NotFound) as error:
            raise Temporary(f"cannot list the images of the Docker engine: {error}") from error

    async def _reconcile(self) -> Mapping[str, EngineImage]:
        """Update the record from the engine's images, and return them by ID."""
        images: dict[str, EngineImage] = {}
        for image_id, names in (await self._engine.list_image_names()).items():
            known = self._inspected.get(image_id)
            # A builder sets an image's parent before its name, so an unnamed image without a parent may still change.
            is_current = known is not None and known.names == names and bool(names or known.parent)
            if found := known if is_current else await self._engine.inspect_image(image_id):
                images[image_id] = found
        self._inspected, record = images, self._record
        # A user may add a removed image or name again, so drop it from the record.
        record.images = {key: names & images[key].names for key, names in record.images.items() if key in images}
        self._logins = {key: login for key, login in self._logins.items() if key in record.images}
        for image_id in image_rules.find_built_images(images, self._engine.info.id if self._engine.info else ""):
            record.images.setdefault(image_id, frozenset())
        interrupted = {name: record.pulls.pop(name) for name in record.pulls.keys() - self._pulling.keys()}
        for name, image_id in image_rules.find_image_ids(images, interrupted).items():
            if images[image_id].names == {image_rules.normalize_name(name)} or image_id in record.images:
                self._claim(name, images[image_id], interrupted[name])
        await self._save()
        return images

    async def _save(self) -> None:
        data = msgspec.json.encode(self._record, order="sorted")

        def write() -> None:
            make_directory(self._file.parent)
            write_atomic(self._file, data)
            self._saved = data

        if data != self._saved:
            try:
                await await_completion(asyncio.get_running_loop().run_in_executor(None, write))
            except OSError as error:
                self._context.log.warning("failed to record pulled images", reason=str(error))
