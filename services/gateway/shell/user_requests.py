"""Checks users' requests on the remote API before forwarding them, and redacts the responses.

The API listeners call this module after they have verified that the user's role allows the method.

Invariants:

- The forwarded request is exactly the request that ``core.authorization.operator_permissions`` checked. To ensure this, the checked
  request is encoded again instead of forwarding the original bytes.
- Every response that contains objects passes through ``core.authorization.redaction``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Any, TypeVar

from msgspec.structs import replace

from swarmbus.gateway.core.authorization import operator_permissions
from swarmbus.gateway.core.authorization.deployment_permissions import check_deployment_permissions
from swarmbus.gateway.core.authorization.image_permissions import authorize_store_command, is_store_command
from swarmbus.gateway.core.authorization.redaction import (
    may_have_fingerprints,
    needs_no_redaction,
    redact_for_role,
    without_system_fingerprints,
)
from swarmbus.gateway.core.authorization.reserved_labels import LabeledObjectType
from swarmbus.gateway.core.authorization.role_permissions import ROLE_IS_ENOUGH
from swarmbus.gateway.core.authorization.stack_permissions import EVERYTHING
from swarmbus.gateway.shell.proxy import ApiProxy, ProxiedApiRequest
from swarmbus.gateway.shell.stack_requests import QUERY_TIMEOUT_S, StackScopedRequestHandler
from swarmbus.kit.bus.api import Meta
from swarmbus.kit.bus.requests import may_lack_multipart
from swarmbus.kit.errors import InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages import control, diagnosis, networks, quotas, secrets_configs, volumes
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.exec import Measure, OpenExec
from swarmbus.kit.messages.method import Call, Feed
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.system_secrets import BUILT_IN, SystemSecrets, find_system_secrets
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import StackImageStore, classify_system_task
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.wire.chunking import encode_in_parts, join_parts
from swarmbus.kit.wire.codec import decode, decode_strict, encode

RequestT = TypeVar("RequestT", bound=Value)
ReplyT = TypeVar("ReplyT", bound=Value)
_SecretWrite = (
    secrets_configs.CreateSecretRequest
    | secrets_configs.UpdateSecretRequest
    | secrets_configs.RotateSecretRequest
    | secrets_configs.RemoveSecretRequest
)
_ConfigWrite = (
    secrets_configs.CreateConfigRequest
    | secrets_configs.UpdateConfigRequest
    | secrets_configs.RotateConfigRequest
    | secrets_configs.RemoveConfigRequest
)
_ServiceWrite = control.CreateServiceRequest | control.UpdateServiceRequest | control.RemoveServiceRequest
_WITH_SECRETS = frozenset(
    {secrets_configs.SecretList, secrets_configs.SecretReply, control.ObjectEvents, diagnosis.HistoryReply}
)
"""The reply types that can contain a secret that swarmbus itself uses.

Operators aren't allowed to change these system secrets.
"""


class UserRequestHandler:
    def __init__(self, proxy: ApiProxy, clock: Clock) -> None:
        self._proxy = proxy
        self._clock = clock
        self._stacks = StackScopedRequestHandler(proxy, self, clock)

    async def call(self, method: Call[Any, Any], request: ProxiedApiRequest, user: User) -> bytes:
        """Return the reply body, redacted for this user. Raises the SwarmError to send to the user."""
        if user.stacks:
            reply = encode(redact_for_role(user.role, await self._stacks.call(method, request, user)))
        else:
            reply = _redact_body(
                user.role, method.reply, await self._proxy.call(await self._authorize_request(method, request, user))
            )
        return await self._hide_system_secret_fingerprints(method.reply, reply, request, user)

    async def parts(
        self, method: Call[Any, Any], request: ProxiedApiRequest, user: User
    ) -> AsyncGenerator[bytes, None]:
        """Yield the parts of the reply, each redacted for this user."""
        if user.stacks:
            for part in encode_in_parts(redact_for_role(user.role, await self._stacks.call(method, request, user))):
                yield await self._hide_system_secret_fingerprints(method.reply, part, request, user)
            return
        async with aclosing(self._proxy.parts(await self._authorize_request(method, request, user))) as parts:
            async for part in parts:
                yield await self._hide_system_secret_fingerprints(
                    method.reply, _redact_body(user.role, method.reply, part), request, user
                )

    async def feed(self, method: Feed[Any, Any], request: ProxiedApiRequest, user: User) -> AsyncGenerator[bytes, None]:
        if user.stacks:
            async with aclosing(self._stacks.feed(method, request, user)) as seen:
                async for each in seen:
                    yield await self._hide_system_secret_fingerprints(
                        method.item, encode(redact_for_role(user.role, each)), request, user
                    )
            return
        async with aclosing(self._proxy.feed(await self._authorize_request(method, request, user))) as items:
            async for item in items:
                yield await self._hide_system_secret_fingerprints(
                    method.item, _redact_body(user.role, method.item, item), request, user
                )

    async def _hide_system_secret_fingerprints(
        self, kind: type[Value], body: bytes, request: ProxiedApiRequest, user: User
    ) -> bytes:
        """Remove the fingerprints of swarmbus's own secrets from a reply to an operator.

        For viewers, ``redact_for_role`` has already removed the fingerprints of all secrets.
        """
        if user.role is not UserRole.OPERATOR or kind not in _WITH_SECRETS or not may_have_fingerprints(body):
            return body
        # Give this query its own deadline, because a stream outlasts the deadline of its request. Allow stale data,
        # because stale reads and watches must work without a leader.
        request = dataclasses.replace(request, deadline=self._clock.monotonic() + QUERY_TIMEOUT_S)
        _, system = await self._load_services_and_system_secrets(request, None, is_stale=True)
        return encode(without_system_fingerprints(decode(kind, body), system))

    async def _authorize_request(
        self, method: Call[Any, Any] | Feed[Any, Any], request: ProxiedApiRequest, user: User
    ) -> ProxiedApiRequest:
        """Check a request and return the version to forward. Raises PermissionDenied."""
        if user.role is UserRole.ADMIN or method.name in ROLE_IS_ENOUGH:
            return request
        message = decode_strict(method.request, request.body)
        return dataclasses.replace(request, body=encode(await self.authorize_operator_request(message, request, user)))

    async def authorize_operator_request(
        self, message: Value, request: ProxiedApiRequest, user: User, own_services: Sequence[Service] | None = None
    ) -> Value:
        """Check an operator's request and return the request to forward. Raises PermissionDenied.

        ``own_services`` are the user's own services, if the user is limited to stacks.

        A name or an ID prefix in the request is replaced with the ID of the object that was checked. Otherwise, it
        could refer to another object by the time the request reaches the leader.
        """
        if request.name in ROLE_IS_ENOUGH:
            return message
        if isinstance(message, _ServiceWrite):
            return await self._authorize_service_request(message, request, user, own_services)
        if isinstance(message, _SecretWrite):
            return await self._authorize_secret_request(message, request, user, own_services)
        if isinstance(message, _ConfigWrite):
            return await self._authorize_config_request(message, request, user, own_services)
        if isinstance(message, OpenExec | control.RemoveTaskRequest):
            return await self._authorize_task_request(message, request, user)
        if isinstance(message, networks.CreateNetworkRequest | networks.RemoveNetworkRequest):
            return await self._authorize_network_request(message, request, user)
        if isinstance(message, CheckDeploymentRequest):
            inventory = (await self._stacks.load_stack_scope(EVERYTHING, request, user)).inventory
            _, system = await self._load_services_and_system_secrets(request, None)
            check_deployment_permissions(user, message, inventory, system)
            return message
        if isinstance(message, quotas.CheckQuotasRequest):
            if operator_permissions.get_planned_service_specs(user, message):
                operator_permissions.check_deployment_plan(
                    user, message, *await self._load_services_and_system_secrets(request, own_services)
                )
            return message
        raise PermissionDenied(f"{request.name} is for admins only")

    async def _authorize_service_request(
        self, message: _ServiceWrite, request: ProxiedApiRequest, user: User, own_services: Sequence[Service] | None
    ) -> Value:
        services, system = await self._load_services_and_system_secrets(request, own_services)
        match message:
            case control.CreateServiceRequest():
                operator_permissions.check_service_creation(user, message.spec, services, system)
            case control.UpdateServiceRequest():
                operator_permissions.check_service_update(user, message, services, system)
            case control.RemoveServiceRequest():
                operator_permissions.check_service_removal(user, message.service_id, services, system)
        return message

    async def _authorize_secret_request(
        self, message: _SecretWrite, request: ProxiedApiRequest, user: User, own_services: Sequence[Service] | None
    ) -> Value:
        if isinstance(message, secrets_configs.CreateSecretRequest):
            operator_permissions.check_new_secret(
                user, message.spec, *await self._load_services_and_system_secrets(request, own_services)
            )
            return message
        stored = (
            await self.call_as_gateway(secrets_configs.GET_SECRET, control.GetRequest(ref=message.secret_id), request)
        ).secret
        services, system = await self._load_services_and_system_secrets(request, own_services)
        operator_permissions.check_secret_write(user, stored.spec, system)
        if isinstance(message, secrets_configs.UpdateSecretRequest):
            operator_permissions.check_secret_write(user, message.spec, system)
            operator_permissions.check_version_unchanged("secret", stored, message.version)
            operator_permissions.check_reserved_labels(
                user, LabeledObjectType.SECRET, message.spec.annotations, stored.spec.annotations.labels
            )
        elif isinstance(message, secrets_configs.RotateSecretRequest):
            operator_permissions.check_secret_or_config_rotation(user, stored.name, services, system)
        return replace(message, secret_id=stored.id)

    async def _authorize_config_request(
        self, message: _ConfigWrite, request: ProxiedApiRequest, user: User, own_services: Sequence[Service] | None
    ) -> Value:
        services, system = await self._load_services_and_system_secrets(request, own_services)
        if isinstance(message, secrets_configs.CreateConfigRequest | secrets_configs.UpdateConfigRequest):
            operator_permissions.check_variables_record(user, message.spec.annotations, services, system)
        if isinstance(message, secrets_configs.CreateConfigRequest):
            operator_permissions.check_reserved_labels(user, LabeledObjectType.CONFIG, message.spec.annotations, {})
            operator_permissions.check_stack_expiry(user, message.spec.annotations, None, services, system)
            return message
        stored = (
            await self.call_as_gateway(secrets_configs.GET_CONFIG, control.GetRequest(ref=message.config_id), request)
        ).config
        operator_permissions.check_variables_record(user, stored.spec.annotations, services, system)
        if isinstance(message, secrets_configs.UpdateConfigRequest):
            operator_permissions.check_version_unchanged("config", stored, message.version)
            operator_permissions.check_reserved_labels(
                user, LabeledObjectType.CONFIG, message.spec.annotations, stored.spec.annotations.labels
            )
            operator_permissions.check_stack_expiry(user, message.spec.annotations, stored, services, system)
        elif isinstance(message, secrets_configs.RotateConfigRequest):
            operator_permissions.check_secret_or_config_rotation(user, stored.name, services, system)
        return replace(message, config_id=stored.id)

    async def _authorize_store_request(self, message: OpenExec, request: ProxiedApiRequest, user: User) -> OpenExec:
        """Check a command for the stack image store. The error is the same for any other task, whether it exists or not."""
        act = authorize_store_command(user, message.act)
        with suppress(NotFound, InvalidArgument):
            found = await self.call_as_gateway(control.GET_TASK, control.GetRequest(ref=message.task_id), request)
            if found.spec is not None and isinstance(classify_system_task(found.spec.task), StackImageStore):
                return OpenExec(task_id=found.task.id, act=act)
        raise NotFound("the stack image store has no such task: try again")

    async def _authorize_task_request(
        self, message: OpenExec | control.RemoveTaskRequest, request: ProxiedApiRequest, user: User
    ) -> Value:
        if isinstance(message, OpenExec) and is_store_command(message.act):
            return await self._authorize_store_request(message, request, user)
        found = await self.call_as_gateway(control.GET_TASK, control.GetRequest(ref=message.task_id), request)
        if isinstance(message, OpenExec):
            system = (
                BUILT_IN
                if isinstance(message.act, Measure)
                else (await self._load_services_and_system_secrets(request, None))[1]
            )
            operator_permissions.check_task_access(
                user, message.act, None if found.spec is None else found.spec.task, system
            )
            return OpenExec(task_id=found.task.id, act=message.act)
        if found.spec is not None:
            operator_permissions.check_not_system_service(user, found.spec.task, found.spec.annotations.name)
        return replace(message, task_id=found.task.id)

    async def _authorize_network_request(
        self,
        message: networks.CreateNetworkRequest | networks.RemoveNetworkRequest,
        request: ProxiedApiRequest,
        user: User,
    ) -> Value:
        if isinstance(message, networks.CreateNetworkRequest):
            operator_permissions.check_network(user, message.spec)
            return message
        stored = (
            await self.call_as_gateway(networks.GET_NETWORK, control.GetRequest(ref=message.network_id), request)
        ).network
        operator_permissions.check_network_removal(user, stored)
        return replace(message, network_id=stored.id)

    async def _load_services_and_system_secrets(
        self, request: ProxiedApiRequest, own_services: Sequence[Service] | None, *, is_stale: bool = False
    ) -> tuple[Sequence[Service], SystemSecrets]:
        """Return the services to check a request against, and the secrets that swarmbus itself uses.

        The system secrets are determined from the objects of all stacks, even if ``own_services`` is given.
        """
        everything = control.ListRequest(stale=is_stale)
        services = (await self.call_as_gateway(control.LIST_SERVICES, everything, request)).services
        system = find_system_secrets(
            (
                await self.call_as_gateway(control.GET_CLUSTER, control.GetRequest(ref="", stale=is_stale), request)
            ).cluster.spec,
            services,
            (await self.call_as_gateway(secrets_configs.LIST_SECRETS, everything, request)).secrets,
            (await self.call_as_gateway(volumes.LIST_VOLUMES, everything, request)).volumes,
        )
        return services if own_services is None else own_services, system

    async def call_as_gateway(
        self, method: Call[RequestT, ReplyT], message: RequestT, cause: ProxiedApiRequest
    ) -> ReplyT:
        """Make a call on the gateway's behalf, within the deadline of the user's request."""
        meta = Meta(caller=cause.meta.caller, cause=cause.meta.cause)
        request = dataclasses.replace(
            cause, name=method.name, owner=method.owner, needs_leader=method.leader, may_repeat=True,
            body=encode(message), meta=meta,
        )  # fmt: skip
        return await self.call_and_merge_parts(method, request)

    async def call_and_merge_parts(self, method: Call[RequestT, ReplyT], request: ProxiedApiRequest) -> ReplyT:
        """Return the complete reply, with its parts joined."""
        if method.in_parts:
            try:
                async with aclosing(self._proxy.parts(request)) as parts:
                    return join_parts([decode(method.reply, part) async for part in parts])
            except InvalidArgument as error:
                if not may_lack_multipart(error):
                    raise
        return decode(method.reply, await self._proxy.call(request))


def _redact_body(role: UserRole, kind: type[Value], body: bytes) -> bytes:
    return body if needs_no_redaction(role, kind) else encode(redact_for_role(role, decode(kind, body)))
