"""Handlers for ``/secrets`` and ``/configs``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from aiohttp import web
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import AlreadyExists, Conflict, InvalidArgument
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.security.secret_fingerprints import (
    SALT_BYTES,
    compute_fingerprint,
    select_fingerprint_labels,
    with_fingerprint,
)
from swarmbus.kit.model.specs import Annotations, ConfigSpec, DriverConfig, SecretSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.spec.docker.from_docker import parse_config_spec
from swarmbus.spec.json import Json, read_object_strictly
from swarmbus.web.core import errors, to_docker
from swarmbus.web.core.filters import Wanted, matches_labels, matches_prefix, parse_filters
from swarmbus.web.shell.context import empty_response, get_by_ref, json_response, parse_object_version, read_json_body

FILTERS = ("id", "label", "name", "names")


class SecretOrConfigClient[FoundT, SpecT](Protocol):
    """The client's API for secrets or for configs."""

    async def create(self, spec: SpecT) -> FoundT: ...

    async def get(self, ref: str) -> FoundT: ...

    async def list(self) -> Sequence[FoundT]: ...

    async def update(self, ref: str, change: Callable[[SpecT], SpecT]) -> FoundT: ...

    async def remove(self, ref: str) -> FoundT: ...


class SecretOrConfigHandlers[PayloadT: Secret | Config, SpecT: SecretSpec | ConfigSpec]:
    def __init__(
        self,
        noun: str,
        objects: SecretOrConfigClient[PayloadT, SpecT],
        *,
        read: Callable[[object], SpecT],
        to_json: Callable[[PayloadT], Json],
    ) -> None:
        self._noun = noun
        self._objects = objects
        self._read = read
        self._to_json = to_json

    async def list(self, request: web.Request) -> web.StreamResponse:
        """List all objects except superseded versions, which Docker doesn't have."""
        wanted = parse_filters(request.query.get("filters", ""), FILTERS)
        return json_response(
            [self._to_json(each) for each in await self._objects.list() if _matches_filters(wanted, each)]
        )

    async def create(self, request: web.Request) -> web.StreamResponse:
        spec = self._read(await read_json_body(request))
        try:
            created = await self._objects.create(spec)
        except AlreadyExists:
            raise AlreadyExists(f"{self._noun} {spec.annotations.name} already exists") from None
        return json_response({"ID": created.id}, status=201)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        return json_response(self._to_json(await self._get_requested_object(request)))

    async def update(self, request: web.Request) -> web.StreamResponse:
        """Update the labels. All other fields must be unchanged."""
        payload = await self._get_requested_object(request)
        requested = self._read(await read_json_body(request))
        version = parse_object_version(request)

        def apply_label_update(spec: SpecT) -> SpecT:
            if version != payload.meta.version or spec != payload.spec:
                raise Conflict(errors.OUT_OF_SEQUENCE)
            return _with_old_values(requested, spec)

        try:
            await self._objects.update(payload.id, apply_label_update)
        except InvalidArgument as error:
            raise errors.make_immutable_data_error(self._noun, error) from None
        return empty_response()

    async def remove(self, request: web.Request) -> web.StreamResponse:
        payload = await self._get_requested_object(request)
        try:
            await self._objects.remove(payload.id)
        except InvalidArgument as error:
            raise errors.make_in_use_error(self._noun, payload.spec.annotations.name, error) from None
        return empty_response(204)

    async def _get_requested_object(self, request: web.Request) -> PayloadT:
        return await get_by_ref(self._noun, request.match_info["ref"], self._objects.get)


def create_secret_handlers(client: Client, ids: IdSource) -> SecretOrConfigHandlers[Secret, SecretSpec]:
    def parse_fingerprinted_secret(value: object) -> SecretSpec:
        """Parse a secret. A stack's secret gets a fingerprint, so that `swarmctl stack deploy` can detect changes."""
        spec = _parse_secret_spec(value)
        if not spec.data or STACK_LABEL not in spec.annotations.labels:
            return spec
        return with_fingerprint(spec, compute_fingerprint(spec.data, ids.generate_secret("salt", SALT_BYTES)))

    return SecretOrConfigHandlers(
        "secret", client.secrets, read=parse_fingerprinted_secret, to_json=to_docker.secret_to_json
    )


def create_config_handlers(client: Client) -> SecretOrConfigHandlers[Config, ConfigSpec]:
    return SecretOrConfigHandlers("config", client.configs, read=parse_config_spec, to_json=to_docker.config_to_json)


def _matches_filters(wanted: Wanted, payload: Secret | Config) -> bool:
    name = payload.spec.annotations.name
    return (
        payload.superseded_by is None
        and matches_prefix(wanted, "id", payload.id)
        and matches_prefix(wanted, "name", name)
        and ("names" not in wanted or name in wanted["names"])
        and matches_labels(wanted, "label", payload.spec.annotations.labels)
    )


def _parse_secret_spec(value: object) -> SecretSpec:
    with read_object_strictly(value) as body:
        driver = body.get_object("Driver")
        return SecretSpec(
            annotations=Annotations(name=body.get_str("Name"), labels=body.get_str_map("Labels")),
            data=body.get_base64_bytes("Data"),
            templating=body.get_object("Templating").get_str("Name"),
            driver=DriverConfig(name=driver.get_str("Name"), options=driver.get_str_map("Options")),
        )


def _with_old_values[SpecT: SecretSpec | ConfigSpec](requested: SpecT, old: SpecT) -> SpecT:
    """Return the requested spec, with the old values for omitted fields."""
    name, templating = requested.annotations.name or old.annotations.name, requested.templating or old.templating
    spec = replace(requested, annotations=replace(requested.annotations, name=name), templating=templating)
    if isinstance(spec, SecretSpec) and isinstance(old, SecretSpec):
        marks = select_fingerprint_labels(old.annotations.labels)
        annotations = replace(spec.annotations, labels={**spec.annotations.labels, **marks})
        return replace(spec, annotations=annotations, driver=spec.driver if spec.driver.name else old.driver)
    return spec
