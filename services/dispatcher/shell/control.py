"""The control API's method table, which maps each method to its implementation in ``core/control``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import cast

from msgspec.structs import replace

from swarmbus.dispatcher.core.base import object_lookup
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.base.rules_part import get_volume_protection
from swarmbus.dispatcher.core.control import backup as backups
from swarmbus.dispatcher.core.control import cluster as clusters
from swarmbus.dispatcher.core.control import (
    deployments,
    extensions,
    filters,
    networks,
    nodes,
    quotas,
    registry_logins,
    secrets_configs,
    services,
    stack_images,
)
from swarmbus.dispatcher.core.control import volumes as volume_rules
from swarmbus.dispatcher.core.control.apps import list_apps, update_app
from swarmbus.dispatcher.core.control.rebalance import rebalance
from swarmbus.dispatcher.core.control.task_list import count_tasks, list_tasks
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.why import find_service_task_or_node, find_stack, start_reply, why, why_stack
from swarmbus.dispatcher.core.leases.stored import describe_lease
from swarmbus.dispatcher.core.local_volumes import requests as local_volumes
from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.local_volumes.warnings import collect_volume_warnings
from swarmbus.dispatcher.core.permissions.logins import check_login_change
from swarmbus.dispatcher.core.permissions.permitted_actions import list_permitted_actions
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS, PayloadT, SecretOrConfigKind
from swarmbus.dispatcher.shell.migration import prepare_app_change
from swarmbus.dispatcher.shell.requests import RequestProcessor, describe_caller, empty_reply
from swarmbus.dispatcher.shell.sign_ins import SignInApi
from swarmbus.dispatcher.shell.standalone_containers import StandaloneContainerApi
from swarmbus.dispatcher.shell.watches import WatchStreams
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages import backup, control, diagnosis, idempotency, images, issues, volumes
from swarmbus.kit.messages import extensions as extension_messages
from swarmbus.kit.messages import networks as network_messages
from swarmbus.kit.messages import quotas as quota_messages
from swarmbus.kit.messages import rebalance as moves
from swarmbus.kit.messages import registry_logins as login_messages
from swarmbus.kit.messages import secrets_configs as payload_messages
from swarmbus.kit.messages.apps import LIST_APPS, UPDATE_APP, AppList, ListAppsRequest, UpdateAppRequest
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT
from swarmbus.kit.messages.host_usage import NODE_USAGE, NodeUsageList
from swarmbus.kit.messages.leases import GET_LEASE
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.permitted_actions import LIST_PERMITTED_ACTIONS
from swarmbus.kit.model.ids import NetworkId, NodeId, SecretId, ServiceId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    Network,
    Node,
    Object,
    Resource,
    Secret,
    Service,
    Task,
    Volume,
)
from swarmbus.kit.model.states import Availability, Role
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.state.redaction import redact_cluster, without_payload, without_secrets
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.view import get_task_spec

VOLUME_REMOVAL_RETRY_S = 1.0
VOLUME_REMOVAL_TIMEOUT_S = 9.0
"""How long a request waits for a node to remove a volume."""

COPY_WAIT_S = 5.0
"""How long a drain is delayed while the node's images are copied, for clients that don't wait for that first."""
COPY_POLL_S = 0.1


class ControlApi:
    def __init__(self, requests: RequestProcessor, watches: WatchStreams) -> None:
        self._requests = requests
        self._state = requests.state
        self._watches = watches
        self._log = Log("control")

    def serve(self) -> None:
        self._register_cluster_methods()
        self._register_service_methods()
        self._register_secret_config_methods()
        self._register_network_methods()
        self._register_volume_methods()
        self._register_extension_methods()
        self._register_quota_methods()
        self._register_login_methods()
        StandaloneContainerApi(self._requests, self._watches).serve()
        SignInApi(self._requests).serve()
        table = self._requests.table
        table.on_feed(control.WATCH, self._watch_objects)
        table.on_feed(backup.BACKUP, self._stream_backup)
        table.on_call(LIST_APPS, self._list_apps)
        table.on_call(UPDATE_APP, self._update_app)
        table.on_call(backup.RESTORE, self._restore_backup)
        table.on_call(moves.REBALANCE, self._handle_rebalance)
        table.on_call(idempotency.OUTCOME, self._requests.get_write_outcome)
        table.on_call(diagnosis.HISTORY, self._get_object_history)
        self._requests.list(diagnosis.WHY, self._diagnose_object)
        self._requests.list(issues.LIST_ISSUES, self._list_issues)
        self._requests.check(
            LIST_PERMITTED_ACTIONS, lambda _, user: list_permitted_actions(self._state, user), "actions"
        )
        self._requests.read(NODE_USAGE, lambda _: NodeUsageList(nodes=self._requests.leader.list_node_usage()))

    async def _list_apps(self, context: Context, request: ListAppsRequest) -> AppList:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        return list_apps(self._state, request.name, find_user(self._state, context.caller.addr))

    async def _update_app(self, context: Context, request: UpdateAppRequest) -> Empty:
        await prepare_app_change(self._requests, context, request)
        fresh_id = self._requests.runtime.ids.new("app")

        def evaluate() -> RequestResult:
            return update_app(self._state, request, find_user(self._state, context.caller.addr), fresh_id)

        await self._requests.change(context, evaluate)
        return Empty()

    def _register_cluster_methods(self) -> None:
        on, state, leader = self._requests, self._state, self._requests.leader

        def build_cluster_reply(found: Cluster) -> control.ClusterReply:
            return control.ClusterReply(cluster=redact_cluster(found))

        def build_node_reply(found: Node) -> control.NodeReply:
            return control.NodeReply(node=nodes.with_manager_status(found, leader.raft))

        def handle_get_node(request: control.GetRequest) -> control.NodeReply:
            found = object_lookup.find_node(state, request.ref)
            return replace(build_node_reply(found), image_copies=self._get_copy_state(found.id))

        def handle_list_nodes(request: control.ListRequest) -> control.NodeList:
            found = filters.list_nodes(state, request.filters)
            return control.NodeList(nodes=tuple(nodes.with_manager_status(each, leader.raft) for each in found))

        def handle_update_cluster(request: control.UpdateClusterRequest) -> RequestResult:
            return clusters.update_cluster(state, request, partial(on.runtime.ids.generate_secret, "token"), on.now())

        on.read(
            control.GET_CLUSTER, lambda request: build_cluster_reply(object_lookup.find_cluster(state, request.ref))
        )
        on.write(control.UPDATE_CLUSTER, handle_update_cluster, build_cluster_reply)
        on.read(control.LIST_NODES, handle_list_nodes)
        on.read(control.GET_NODE, handle_get_node)
        on.write(
            control.UPDATE_NODE,
            lambda request: nodes.update_node(state, request, leader.raft),
            build_node_reply,
            self._wait_for_copies,
        )
        on.write(
            control.REMOVE_NODE,
            lambda request: nodes.remove_node(
                state, request, leader.raft, on.now(), self._describe_last_images(request.node_id)
            ),
            empty_reply,
        )
        on.table.on_call(control.LEAVE, self._handle_node_leave)

    def _register_service_methods(self) -> None:
        on, state = self._requests, self._state

        def build_service_reply(found: Service) -> control.ServiceReply:
            return control.ServiceReply(service=found)

        def handle_list_services(request: control.ListRequest) -> control.ServiceList:
            return control.ServiceList(services=filters.list_services(state, request.filters))

        def handle_service_statuses(request: control.StatusesRequest) -> Iterator[control.StatusesReply]:
            found = [object_lookup.find_service(state, each) for each in request.service_ids or tuple(state.services)]
            yield control.StatusesReply()
            for each in found:
                yield control.StatusesReply(statuses=(services.compute_service_status(state, each),))

        def handle_create_service(request: control.CreateServiceRequest, fresh: str) -> RequestResult:
            return services.create_service(state, request, ServiceId(fresh), on.now(), on.leader.raft)

        def handle_update_service(request: control.UpdateServiceRequest) -> RequestResult:
            return services.update_service(state, request, on.now(), on.leader.raft)

        def handle_get_task(request: control.GetRequest) -> control.TaskReply:
            found = object_lookup.find_task(state, request.ref)
            return control.TaskReply(task=found, spec=get_task_spec(state, found))

        on.read(control.LIST_SERVICES, handle_list_services)
        on.read(
            control.GET_SERVICE, lambda request: build_service_reply(object_lookup.find_service(state, request.ref))
        )
        on.read(GET_LEASE, lambda request: describe_lease(state, object_lookup.find_service(state, request.ref)))
        on.list(control.SERVICE_STATUSES, handle_service_statuses)
        on.create(control.CREATE_SERVICE, handle_create_service, build_service_reply)
        on.write(control.UPDATE_SERVICE, handle_update_service, build_service_reply)
        on.write(control.REMOVE_SERVICE, lambda request: services.remove_service(state, request), empty_reply)
        on.check(
            CHECK_DEPLOYMENT,
            lambda plan, user: deployments.check_deployment(state, plan, on.now(), on.leader.raft, user),
        )
        on.create(
            images.OPEN_STACK_STORE,
            lambda _, fresh: stack_images.ensure_stack_store(state, ServiceId(fresh), on.now()),
            partial(stack_images.describe_stack_store, state),
        )
        on.list(control.LIST_TASKS, partial(list_tasks, state))
        on.list(control.COUNT_TASKS, lambda request: count_tasks(state))
        on.read(control.GET_TASK, handle_get_task)
        on.write(control.REMOVE_TASK, lambda request: services.remove_task(state, request), empty_reply)

    def _register_secret_config_methods(self) -> None:
        on, state, rules, messages = self._requests, self._state, secrets_configs, payload_messages

        def build_secret_reply(found: Secret) -> messages.SecretReply:
            return messages.SecretReply(secret=without_payload(found))

        def handle_list_secrets(request: control.ListRequest) -> messages.SecretList:
            return messages.SecretList(
                secrets=tuple(map(without_payload, rules.list_secrets_or_configs(state, SECRETS, request.filters)))
            )

        def build_config_reply(found: Config) -> messages.ConfigReply:
            return messages.ConfigReply(config=found)

        def handle_list_configs(request: control.ListRequest) -> messages.ConfigList:
            found = rules.list_secrets_or_configs(state, CONFIGS, request.filters)
            return messages.ConfigList(configs=tuple(map(without_payload, found)) if request.bare else found)

        def handle_create_secret_or_config(
            kind: SecretOrConfigKind[PayloadT],
            request: messages.CreateSecretRequest | messages.CreateConfigRequest,
            fresh: str,
        ) -> RequestResult:
            return rules.create_secret_or_config(state, kind, request.spec, request.request_id, fresh)

        def handle_update_secret(request: messages.UpdateSecretRequest) -> RequestResult:
            return rules.update_secret_or_config(state, SECRETS, request.secret_id, request.version, request.spec)

        def handle_update_config(request: messages.UpdateConfigRequest) -> RequestResult:
            return rules.update_secret_or_config(state, CONFIGS, request.config_id, request.version, request.spec)

        on.read(messages.LIST_SECRETS, handle_list_secrets)
        on.read(
            messages.GET_SECRET,
            lambda request: build_secret_reply(rules.find_secret_or_config(state, SECRETS, request.ref)),
        )
        on.create(messages.CREATE_SECRET, partial(handle_create_secret_or_config, SECRETS), build_secret_reply)
        on.write(messages.UPDATE_SECRET, handle_update_secret, build_secret_reply)
        on.write(
            messages.REMOVE_SECRET,
            lambda request: rules.remove_secret_or_config(state, SECRETS, request.secret_id),
            empty_reply,
        )
        on.table.on_call(messages.ROTATE_SECRET, self._rotate_secret_or_config)
        on.read(messages.LIST_CONFIGS, handle_list_configs)
        on.read(
            messages.GET_CONFIG,
            lambda request: build_config_reply(rules.find_secret_or_config(state, CONFIGS, request.ref)),
        )
        on.create(messages.CREATE_CONFIG, partial(handle_create_secret_or_config, CONFIGS), build_config_reply)
        on.write(messages.UPDATE_CONFIG, handle_update_config, build_config_reply)
        on.write(
            messages.REMOVE_CONFIG,
            lambda request: rules.remove_secret_or_config(state, CONFIGS, request.config_id),
            empty_reply,
        )
        on.table.on_call(messages.ROTATE_CONFIG, self._rotate_secret_or_config)

    def _register_network_methods(self) -> None:
        on, state = self._requests, self._state

        def build_network_reply(found: Network) -> network_messages.NetworkReply:
            return network_messages.NetworkReply(network=found)

        def handle_list_networks(request: control.ListRequest) -> network_messages.NetworkList:
            return network_messages.NetworkList(networks=filters.list_networks(state, request.filters))

        def handle_create_network(request: network_messages.CreateNetworkRequest, fresh: str) -> RequestResult:
            return networks.create_network(state, request, NetworkId(fresh))

        on.read(network_messages.LIST_NETWORKS, handle_list_networks)
        on.read(
            network_messages.GET_NETWORK, lambda request: build_network_reply(networks.find_network(state, request.ref))
        )
        on.create(network_messages.CREATE_NETWORK, handle_create_network, build_network_reply)

    def _register_volume_methods(self) -> None:
        on, state = self._requests, self._state

        def build_volume_reply(found: Volume) -> volumes.VolumeReply:
            return volumes.VolumeReply(volume=found)

        def handle_list_volumes(request: control.ListRequest) -> volumes.VolumeList:
            return volumes.VolumeList(volumes=filters.list_volumes(state, request.filters))

        def handle_create_volume(request: volumes.CreateVolumeRequest, fresh: str) -> RequestResult:
            return volume_rules.create_volume(state, request.spec, request.request_id, fresh)

        def handle_update_volume(request: volumes.UpdateVolumeRequest) -> RequestResult:
            return volume_rules.update_volume(state, request.volume_id, request.version, request.spec)

        def handle_remove_volume(request: volumes.RemoveVolumeRequest) -> RequestResult:
            return volume_rules.remove_volume(state, request.volume_id, force=request.force)

        def handle_list_local_volumes(request: control.ListRequest) -> volumes.LocalVolumeList:
            return volumes.LocalVolumeList(volumes=local_volumes.list_with_backups(state, request.filters))

        def handle_volume_notices(request: volumes.VolumeNoticesRequest) -> volumes.VolumeNotices:
            return volumes.VolumeNotices(notices=collect_volume_warnings(state, request.specs, request.removed))

        on.read(volumes.LIST_VOLUMES, handle_list_volumes)
        on.read(volumes.GET_VOLUME, lambda request: build_volume_reply(volume_rules.find_volume(state, request.ref)))
        on.create(volumes.CREATE_VOLUME, handle_create_volume, build_volume_reply)
        on.write(volumes.UPDATE_VOLUME, handle_update_volume, build_volume_reply)
        on.write(volumes.REMOVE_VOLUME, handle_remove_volume, empty_reply)
        on.read(volumes.LIST_LOCAL_VOLUMES, handle_list_local_volumes)
        on.read(volumes.VOLUME_NOTICES, handle_volume_notices)
        on.read(
            volumes.VOLUME_PROBLEMS,
            lambda _: volumes.VolumeProblems(
                problems=(*find_volume_problems(state), *get_volume_protection().find_problems(state))
            ),
        )
        on.table.on_call(volumes.KEEP_VOLUME, self._pin_volume)
        on.table.on_call(volumes.REMOVE_LOCAL_VOLUME, self._remove_local_volume)

    def _register_extension_methods(self) -> None:
        on, state, rules, messages = self._requests, self._state, extensions, extension_messages

        def build_extension_reply(found: Extension) -> messages.ExtensionReply:
            return messages.ExtensionReply(extension=found)

        def handle_list_extensions(request: control.ListRequest) -> messages.ExtensionList:
            return messages.ExtensionList(extensions=filters.list_extensions(state, request.filters))

        def handle_create_extension(request: messages.CreateExtensionRequest, fresh: str) -> RequestResult:
            return rules.create_extension(state, request.spec, request.request_id, fresh)

        def build_resource_reply(found: Resource) -> messages.ResourceReply:
            return messages.ResourceReply(resource=without_secrets(found))

        def handle_list_resources(request: control.ListRequest) -> messages.ResourceList:
            found = filters.list_resources(state, request.filters)
            return messages.ResourceList(
                resources=tuple(map(without_payload if request.bare else without_secrets, found))
            )

        def handle_create_resource(request: messages.CreateResourceRequest, fresh: str) -> RequestResult:
            return rules.create_resource(state, request.spec, request.request_id, fresh)

        def handle_update_resource(request: messages.UpdateResourceRequest) -> RequestResult:
            return rules.update_resource(state, request.resource_id, request.version, request.spec)

        on.read(messages.LIST_EXTENSIONS, handle_list_extensions)
        on.read(messages.GET_EXTENSION, lambda request: build_extension_reply(rules.find_extension(state, request.ref)))
        on.create(messages.CREATE_EXTENSION, handle_create_extension, build_extension_reply)
        on.write(
            messages.REMOVE_EXTENSION, lambda request: rules.remove_extension(state, request.extension_id), empty_reply
        )
        on.read(messages.LIST_RESOURCES, handle_list_resources)
        on.read(messages.GET_RESOURCE, lambda request: build_resource_reply(rules.find_resource(state, request.ref)))
        on.create(messages.CREATE_RESOURCE, handle_create_resource, build_resource_reply)
        on.write(messages.UPDATE_RESOURCE, handle_update_resource, build_resource_reply)
        on.write(
            messages.REMOVE_RESOURCE, lambda request: rules.remove_resource(state, request.resource_id), empty_reply
        )

    def _register_quota_methods(self) -> None:
        on, state = self._requests, self._state
        on.write(quota_messages.SET_QUOTA, lambda request: quotas.set_quota(state, request.quota), empty_reply)
        on.write(quota_messages.REMOVE_QUOTA, lambda request: quotas.remove_quota(state, request.stack), empty_reply)
        on.read(quota_messages.LIST_QUOTAS, lambda request: quotas.list_quotas(state))
        on.check(quota_messages.CHECK_QUOTAS, lambda plan, _: quotas.check_deployment_quotas(state, plan))

    def _register_login_methods(self) -> None:
        on, state, messages = self._requests, self._state, login_messages

        async def handle_change(context: Context, request: messages.LoginRequest | messages.LogoutRequest) -> Empty:
            def evaluate() -> RequestResult:
                user, is_removal = find_user(state, context.caller.addr), isinstance(request, messages.LogoutRequest)
                check_login_change(state, user, request.registry, request.stack, is_removal=is_removal)
                if isinstance(request, messages.LogoutRequest):
                    return registry_logins.remove_login(state, request)
                return registry_logins.set_login(state, request, SecretId(on.runtime.ids.new("secret")))

            return empty_reply(await on.change(context, evaluate))

        on.table.on_call(messages.SET_LOGIN, handle_change)
        on.table.on_call(messages.REMOVE_LOGIN, handle_change)
        on.read(messages.LIST_LOGINS, lambda _: registry_logins.list_logins(state))

    # -- methods that need more than one read or write

    def _describe_last_images(self, node: str) -> str:
        if (copies := self._requests.leader.get_image_copies()) is not None:
            with suppress(SwarmError):  # The request itself reports an unknown node.
                node_id = object_lookup.find_node(self._state, node).id
                return copies.describe_last_copies(node_id, self._requests.now())
        return ""

    def _get_copy_state(self, node: NodeId) -> control.ImageCopyState:
        copies = self._requests.leader.get_image_copies()
        return "" if copies is None else copies.get_copy_state(node, self._requests.now())

    async def _wait_for_copies(self, request: control.UpdateNodeRequest) -> None:
        """Delay a drain, but never reject it: it deletes no image, and Docker clients can't force it."""
        if request.spec.availability is Availability.DRAIN and not request.force:
            for _ in range(int(COPY_WAIT_S / COPY_POLL_S)):
                if self._get_copy_state(request.node_id) != "copying":
                    return
                await asyncio.sleep(COPY_POLL_S)

    async def _handle_node_leave(self, context: Context, request: control.DepartRequest) -> control.DepartReply:
        """Drain the calling node, or remove it after it has stopped."""
        requests, state = self._requests, self._state
        await requests.readable(stale=False)
        node_id = NodeId(context.caller.node_id)
        if request.is_stopped:
            _, abandoned = await requests.change_with_result(
                context,
                lambda: nodes.remove_stopped_node(state, node_id, request, requests.leader.raft, requests.now()),
            )
            return control.DepartReply(abandoned=abandoned, stranded=nodes.describe_directories_on_node(state, node_id))
        copies: control.ImageCopyState = "" if request.is_draining else self._get_copy_state(node_id)
        if copies == "copying":
            # The client keeps waiting only while tasks remain.
            return control.DepartReply(tasks=max(1, nodes.count_live_tasks(state, node_id)), image_copies=copies)
        images = "" if request.is_draining else self._describe_last_images(node_id)
        await requests.change(
            context, lambda: nodes.drain_and_demote_node(state, node_id, requests.leader.raft, images)
        )
        node = state.nodes.get(node_id)
        is_manager = node is not None and node.role is Role.MANAGER
        lineage = None if requests.leader.raft is None else requests.leader.raft.get_lineage_for(node_id)
        return control.DepartReply(
            tasks=nodes.count_live_tasks(state, node_id), is_manager=is_manager, image_copies=copies, lineage=lineage
        )

    async def _rotate_secret_or_config(
        self, context: Context, request: payload_messages.RotateSecretRequest | payload_messages.RotateConfigRequest
    ) -> payload_messages.Rotation:
        rule, ids = partial(secrets_configs.rotate_secret_or_config, self._state), self._requests.runtime.ids
        if isinstance(request, payload_messages.RotateSecretRequest):
            rotate = partial(rule, SECRETS, request.secret_id, request.data, request.request_id, ids.new("secret"))
        else:
            rotate = partial(rule, CONFIGS, request.config_id, request.data, request.request_id, ids.new("config"))
            rotate = partial(rotate, skipped=frozenset(request.skipped))
        created, users = await self._requests.change_with_result(context, lambda: rotate(self._requests.now()))
        if isinstance(created, Secret):
            return payload_messages.Rotation(secret=without_payload(created), services=users)
        return payload_messages.Rotation(config=cast("Config", created), services=users)

    async def _pin_volume(self, context: Context, request: volumes.KeepVolumeRequest) -> volumes.KeepVolumeReply:
        await self._requests.readable(stale=False)
        rule = partial(local_volumes.pin_volume, self._state, request)
        return (await self._requests.change_with_result(context, rule))[1]

    async def _remove_local_volume(self, context: Context, request: volumes.RemoveLocalVolumeRequest) -> Empty:
        """Request that a node remove a volume, and wait for confirmation.

        If the node can't remove the volume, delete only the volume's record from the store.
        """
        requests, state = self._requests, self._state
        await requests.readable(stale=False)
        volume = local_volumes.volume_to_remove(state, request)
        requests.permissions(context).check_change(volume, None)
        if not local_volumes.is_removable(state, volume):
            await requests.change(context, lambda: local_volumes.abandon_volume(state, request, requests.now()))
            return Empty()
        self._log.info(
            "volume removal requested",
            volume=volume.name,
            node_id=volume.node_id,
            actor=describe_caller(context.caller),
        )
        try:
            async with asyncio.timeout(
                min(VOLUME_REMOVAL_TIMEOUT_S, (context.remaining_s or VOLUME_REMOVAL_TIMEOUT_S) * 0.9)
            ):
                # The node rejects the removal while a task of a removed service is still stopping, so repeat it.
                while local_volumes.volume_exists(state, volume):
                    local_volumes.volume_to_remove(state, request)  # The volume may have a new user or pin by now.
                    requests.leader.request_volume_removal(volume)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(VOLUME_REMOVAL_RETRY_S):
                            await self._watches.wait_until(lambda: not local_volumes.volume_exists(state, volume))
        except TimeoutError:
            raise FailedPrecondition(local_volumes.removal_pending_message(state, volume)) from None
        return Empty()

    async def _handle_rebalance(self, context: Context, request: moves.RebalanceRequest) -> moves.RebalanceReply:
        requests = self._requests
        await requests.readable(stale=False)

        def plan_rebalance() -> tuple[RequestResult, moves.RebalanceReply]:
            view, scheduler = requests.leader.planner_state()
            reply, result = rebalance(
                view, request, lambda: TaskId(requests.runtime.ids.new("task")), requests.now(), scheduler
            )
            return result, reply

        return (await requests.change_with_result(context, plan_rebalance))[1]

    def _watch_objects(self, _context: Context, request: control.WatchObjects) -> AsyncIterator[control.ObjectEvents]:
        self._requests.reject_if_superseded()
        return self._watches.watch(request)

    async def _stream_backup(self, context: Context, request: backup.BackupRequest) -> AsyncIterator[backup.BackupItem]:
        await self._requests.readable(stale=False)
        cluster_id = object_lookup.find_cluster(self._state, "").id
        frozen, now = self._state.take_snapshot(), self._requests.now()
        groups = backups.objects_to_back_up(self._state, frozen)
        total = sum(len(group) for group in groups)
        for part in backups.split_into_batches(groups):
            yield backup.BackupItem(
                version=frozen.version, cluster_id=cluster_id, at=now, total=total, objects=part, has_local_volumes=True
            )

    async def _restore_backup(self, context: Context, request: backup.RestoreRequest) -> backup.RestoreReply:
        def rule() -> tuple[RequestResult, int]:
            now = self._requests.now()
            planned = backups.plan_backup_restore(
                self._state,
                request.objects,
                at=request.at or now,
                has_local_volumes=request.has_local_volumes,
                is_recovery=request.is_recovery,
            )
            if (copies := self._requests.leader.get_image_copies()) is not None:
                copies.record_rewind(now)
            return planned

        return backup.RestoreReply(written=(await self._requests.change_with_result(context, rule))[1])

    # -- history and diagnosis

    async def _get_object_history(self, context: Context, request: diagnosis.HistoryRequest) -> diagnosis.HistoryReply:
        object_id = await self._resolve_object_id(request.ref)

        def is_relevant_event(event: ObjectChangeEvent) -> bool:
            obj = event.object
            if obj.id == object_id:
                return True
            return request.related and isinstance(obj, Task) and object_id in {obj.service_id, obj.node_id}

        steps, since = await self._watches.get_object_history(object_id, is_relevant_event, max(1, request.most))
        return diagnosis.HistoryReply(steps=steps, since=since)

    def _diagnose_object(self, request: diagnosis.WhyRequest) -> Iterator[diagnosis.WhyReply]:
        stack = find_stack(self._state, request.ref)
        if (safe_mode := self._requests.leader.safe_mode()) is not None:
            # In safe mode, report only that safe mode is on, because a full diagnosis would run the code that made the
            # dispatcher fail.
            reply = diagnosis.WhyReply(noun="stack", name=stack)
            if not stack:
                reply = start_reply(self._state, find_service_task_or_node(self._state, request.ref))
            return iter((replace(reply, findings=(safe_mode.as_finding(),)),))
        context = self._requests.leader.build_issue_context()
        return why_stack(context, stack) if stack else iter((why(context, request.ref),))

    def _list_issues(self, request: issues.IssuesRequest) -> Iterator[issues.IssuesReply]:
        if (safe_mode := self._requests.leader.safe_mode()) is not None:
            return iter((issues.IssuesReply(issues=(safe_mode.as_issue(),)),))
        return list_issues(self._requests.leader.build_issue_context())

    async def _resolve_object_id(self, ref: str) -> str:
        """Return the ID of the object of any type that ``ref`` names. Deleted objects are looked up in the history."""
        object_lookup.check_reference_length("object", ref)
        finders: tuple[Callable[[], Object], ...] = (
            lambda: find_service_task_or_node(self._state, ref),
            lambda: secrets_configs.find_secret_or_config(self._state, SECRETS, ref),
            lambda: secrets_configs.find_secret_or_config(self._state, CONFIGS, ref),
            lambda: networks.find_network(self._state, ref),
            lambda: volume_rules.find_volume(self._state, ref),
            lambda: extensions.find_extension(self._state, ref),
            lambda: extensions.find_resource(self._state, ref),
            lambda: object_lookup.find_cluster(self._state, ref),
        )
        for find in finders:
            try:
                return find().id
            except NotFound:
                continue
        deleted_id = await self._watches.find_deleted_id(ref)
        if deleted_id is None:
            raise NotFound(f"no current or deleted object matches {ref!r}")
        return deleted_id
