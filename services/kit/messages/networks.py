"""Control API messages for managing networks, which the leader's dispatcher handles."""

from __future__ import annotations

from swarmbus.kit.messages.control import GetRequest, ListRequest
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_list, declare_user_query, declare_user_write
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import NetworkSpec
from swarmbus.kit.model.value import Value


class NetworkReply(Value):
    """One network."""

    network: Network


class NetworkList(Value):
    """Networks, sorted by name."""

    networks: tuple[Network, ...] = ()


class CreateNetworkRequest(Order):
    """Create a network. Repeating a request with the same request ID creates only one."""

    spec: NetworkSpec
    request_id: str = ""


class RemoveNetworkRequest(Order):
    """Remove a network. Fails if a service or task uses it. The predefined network is recreated immediately."""

    network_id: NetworkId


LIST_NETWORKS = declare_user_list("control.list_networks", ListRequest, NetworkList)
GET_NETWORK = declare_user_query("control.get_network", GetRequest, NetworkReply)
CREATE_NETWORK = declare_user_write("control.create_network", CreateNetworkRequest, NetworkReply)
REMOVE_NETWORK = declare_user_write("control.remove_network", RemoveNetworkRequest, Empty)
