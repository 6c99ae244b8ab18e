"""Plans the objects that a followed branch needs: an operator, its credential, a network, and the follower's service.

The service belongs to no stack and mounts a system secret, so no operator can change it or run a command in it. The
credential doesn't expire. It is replaced when the managers or the CA change, and gets a new key if its user is removed.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus import VERSION
from swarmbus.client.credential import Credential, encode_credential, managers_among, read_credential
from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.control.certificate_orders import acme_setup_problems
from swarmbus.dispatcher.core.control.networks import create_network
from swarmbus.dispatcher.core.control.secrets_configs import rotate_secret_or_config
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.dispatcher.core.planning.control_loop import can_node_keep_tasks
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.features.applications.cluster_builds.node_choice import BUILD_REQUIREMENTS
from swarmbus.features.applications.core.sharing import select_database_objects
from swarmbus.features.applications.git.follow.records import Follow, list_app_services
from swarmbus.features.applications.objects import FOLLOWER_CREDENTIAL, FOLLOWER_LABEL
from swarmbus.kit.bus.node_key import derive_key_pair
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, reject
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import ExtensionId, NetworkId, ResourceId, SecretId, ServiceId
from swarmbus.kit.model.networking.ingress import get_routed_hostnames
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.networking.port_sharing import SHARED_PORT_FIELDS, is_port_shareable
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Extension, ManagerPeer, Network, Resource, Secret, Service
from swarmbus.kit.model.security import users
from swarmbus.kit.model.states import Availability, FailureAction, NodeState, Role
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.app_domains import HTTPS_PORT
from swarmbus.kit.model.workloads.build_tasks import PROXY_OPTION
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Op, build_remove_op, build_update_op, create

_NEVER: Final = 7258118400.0  # The start of the year 2200.
_LABELS: Final = {FOLLOWER_LABEL: "true"}
_MEMORY_BYTES: Final = 768 << 20


def check_cluster(state: StoreState, follow: Follow, webhook_host: str) -> None:
    """Raise a SwarmError if the cluster can't run this follower."""
    _choose_placement(state, ())
    if all(each.addr.startswith(("127.", "[::1]", "localhost:")) for each in _list_managers(state)):
        raise FailedPrecondition(
            "a follower cannot connect to a manager's loopback address: restart a manager with another address in "
            "--listen-remote-api"
        )
    for other in (each for each in state.services.values() if webhook_host and not _is_owned(each)):
        if any(webhook_host in get_routed_hostnames(port.ingress) for port in list_served_ports(other.spec)):
            raise InvalidArgument.at("--webhook", f"is served by {other.name}", webhook_host, "choose another name")
    endpoint, old = _build_endpoint(state, follow.app, webhook_host), state.find_service_by_name(follow.name)
    spec = specs.ServiceSpec(annotations=specs.Annotations(name=follow.name), endpoint=endpoint)
    reject(replace(each, path="--webhook", value=webhook_host) for each in acme_setup_problems(state, spec, ()))
    if conflict := state.ports.find_conflict(Service(id=old.id if old else ServiceId(""), spec=spec)):
        name = state.services[ServiceId(conflict[1])].name
        raise InvalidArgument.at("--webhook", f"cannot share port {HTTPS_PORT} with {name}, which {conflict[2]}")


def is_app_shared(state: StoreState, app: str) -> bool:
    services, protection = list_app_services(state, app), Protection(state)
    is_protected = any(protection.get_reason("service", each.name) for each in services)
    return not is_protected and not select_database_objects(state, app, [each.spec for each in services])


def get_user_id(name: str) -> ResourceId:
    return ResourceId(f"{FOLLOWER_LABEL}:{name}")


def plan_removals(state: StoreState, needed: Collection[str]) -> list[Op]:
    """Return the writes that remove the objects of every follower whose name isn't in ``needed``."""
    owned: list[Service | Secret | Network] = [*state.services.values(), *state.secrets.values()]
    owned += () if needed else state.networks.values()
    ops = [build_remove_op(each) for each in owned if _is_owned(each) and each.name not in needed]
    accounts = (each for each in state.resources.values() if each.id.startswith(get_user_id("")))
    return ops + [build_remove_op(each) for each in accounts if each.id.partition(":")[2] not in needed]


def plan_follower(state: StoreState, follow: Follow, ids: IdSource, now: float, *, is_busy: bool) -> Sequence[Op]:
    """Return the next writes, or none once the follower is complete. A busy follower is restarted only if necessary."""
    own = (each for each in state.secrets.values() if each.name == follow.name and _is_owned(each))
    secret = next((each for each in own if not each.superseded_by), None)
    if (ops := _plan_access(state, follow, secret, ids, now, is_busy=is_busy)) or secret is None:
        return ops
    if (network := next(filter(_is_owned, state.networks.values()), None)) is None:
        network_id = NetworkId(ids.new("network"))
        annotations = specs.Annotations(name=f"git-followers-{network_id[-6:]}", labels=_LABELS)
        wanted = specs.NetworkSpec(annotations=annotations, driver=specs.DriverConfig(name=OVERLAY))
        return create_network(state, CreateNetworkRequest(spec=wanted), network_id).ops
    service = state.find_service_by_name(follow.name)
    if service is not None and not _is_owned(service):
        raise FailedPrecondition(f"another service has the name {follow.name}: remove it")
    old = _build_spec(follow, secret, network) if service is None else service.spec
    # The version makes an upgrade replace the task. An admin's other changes, such as a memory limit, remain.
    container = replace(old.task.container, labels={**old.task.container.labels, FOLLOWER_LABEL: VERSION})
    task = replace(old.task, container=container, placement=_choose_placement(state, old.task.placement.constraints))
    spec = replace(old, task=task, endpoint=_build_endpoint(state, follow.app, follow.effective_settings.webhook_host))
    if service is None:
        return create_service(state, CreateServiceRequest(spec=spec), ServiceId(ids.new("service")), now).ops
    if spec == old or (is_busy and task.placement == old.task.placement):
        return ()
    request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=spec)
    return update_service(state, request, now).ops


def _plan_access(
    state: StoreState, follow: Follow, secret: Secret | None, ids: IdSource, now: float, *, is_busy: bool
) -> Sequence[Op]:
    cluster, user_id, key = find_cluster(state, ""), get_user_id(follow.name), b""
    stored, ops = state.resources.get(user_id), list[Op]()
    with suppress(InvalidArgument):
        key = read_credential(secret.spec.data, secret.name).secret if secret else b""

    def build_user() -> users.User:
        public, role = derive_key_pair(key).public, users.UserRole.OPERATOR
        return users.User(name=follow.name, role=role, public_key=public, ends_at=_NEVER, stacks=(follow.app,))

    user = None if stored is None else users.decode_user(stored)
    if len(key) != users.KEY_BYTES or user is None or replace(user, used_at=0.0, issued_at=0.0) != build_user():
        key = ids.generate_secret("key", users.KEY_BYTES)
        if state.find_id_by_name(Table.EXTENSION, users.KIND) is None:
            ops.append(create(Extension(id=ExtensionId(ids.new("extension")), spec=users.KIND_SPEC)))
        spec = users.encode_user_resource(build_user())
        ops.append(build_update_op(replace(stored, spec=spec)) if stored else create(Resource(id=user_id, spec=spec)))
    credential = Credential(
        user=follow.name,
        role=users.UserRole.OPERATOR,
        stacks=(follow.app,),
        cluster_id=cluster.id,
        ends_at=_NEVER,
        secret=key,
        roots=cluster.root_ca.ca_cert,
        managers=_list_managers(state),
    )
    data = encode_credential(credential).encode()
    if secret is None:
        new = specs.SecretSpec(annotations=specs.Annotations(name=follow.name, labels=_LABELS), data=data)
        ops.append(create(Secret(id=SecretId(ids.new("secret")), spec=new)))
    elif data != secret.spec.data and (ops or not is_busy):
        ops += rotate_secret_or_config(state, SECRETS, secret.id, data, "", ids.new("secret"), now)[0].ops
    return ops


def _is_owned(obj: Service | Secret | Network) -> bool:
    return FOLLOWER_LABEL in obj.spec.annotations.labels


def _list_managers(state: StoreState) -> tuple[ManagerPeer, ...]:
    return managers_among(sorted((x for x in state.nodes.values() if x.role is Role.MANAGER), key=lambda x: x.id))


def _choose_placement(state: StoreState, current: tuple[str, ...]) -> specs.Placement:
    """Keep the follower's node, or prefer a manager. The scheduler could choose a node that can't build."""
    able = {f"node.id=={x.id}": x for x in state.nodes.values() if NodeCapability.BUILDS in CAPABILITIES.read(x)}
    if any(can_node_keep_tasks(able.get(each)) for each in current):
        return specs.Placement(constraints=current)
    ready = [
        k for k, x in able.items() if (x.status.state, x.spec.availability) == (NodeState.READY, Availability.ACTIVE)
    ]
    if not ready:
        raise FailedPrecondition(f"no active node can build: {BUILD_REQUIREMENTS}")
    return specs.Placement(constraints=(min(ready, key=lambda each: (able[each].role is not Role.MANAGER, each)),))


def _build_spec(follow: Follow, secret: Secret, network: Network) -> specs.ServiceSpec:
    target = specs.FileTarget(name=FOLLOWER_CREDENTIAL)
    container = specs.ContainerSpec(
        command=("swarmctl", "git", "serve", follow.app, "{{.Task.ID}}"),
        isolation=CONFINED,
        secrets=(specs.SecretReference(secret_id=secret.id, secret_name=secret.name, target=target),),
        oom_score_adj=900,
    )
    task = specs.TaskSpec(
        driver="process",
        driver_options={PROXY_OPTION: "true"},
        container=container,
        resources=specs.ResourceRequirements(limits=specs.Resources(memory_bytes=_MEMORY_BYTES)),
        networks=(specs.NetworkAttachmentConfig(target=network.id),),
    )
    update = specs.UpdateConfig(failure_action=FailureAction.CONTINUE)
    return specs.ServiceSpec(annotations=specs.Annotations(name=follow.name, labels=_LABELS), task=task, update=update)


def _build_endpoint(state: StoreState, app: str, host: str) -> specs.EndpointSpec:
    """Return the webhook's route, with the port-wide settings of the services that share its port."""
    if not host:
        return specs.EndpointSpec()
    ports = (*list_served_ports(each.spec) for each in state.services.values())
    peers = (each.ingress for each in ports if each.published_port == HTTPS_PORT and is_port_shareable(each))
    peer = max(peers, key=lambda each: each.http is not None, default=specs.IngressConfig())
    limits = {name: getattr(peer.http or specs.HttpConfig(), name) for name in ("head_bytes_max", "head_timeout_s")}
    http = specs.HttpConfig(hosts=(host,), paths=(f"/{app}",), **limits)
    shared = {name: getattr(peer, name) for name in SHARED_PORT_FIELDS}
    ingress = specs.IngressConfig(http=http, tls_auto=True, tls_secret=f"{host[:60]}.tls", **shared)
    return specs.EndpointSpec(ports=(specs.PortConfig(target_port=8000, published_port=HTTPS_PORT, ingress=ingress),))
