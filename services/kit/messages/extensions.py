"""Control API messages for extensions (custom object types) and their resources, handled by the leader's dispatcher."""

from __future__ import annotations

from swarmbus.kit.messages.control import GetRequest, ListRequest
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_list, declare_user_query, declare_user_write
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Resource
from swarmbus.kit.model.value import Value


class ExtensionReply(Value):
    """One extension."""

    extension: Extension


class ExtensionList(Value):
    """Extensions, sorted by name."""

    extensions: tuple[Extension, ...] = ()


class CreateExtensionRequest(Order):
    """Create an extension. Repeating a request with the same request ID creates only one."""

    spec: ExtensionSpec
    request_id: str = ""


class RemoveExtensionRequest(Order):
    """Remove an extension. Fails if resources of its kind exist."""

    extension_id: ExtensionId


class ResourceReply(Value):
    """One resource with its payload."""

    resource: Resource


class ResourceList(Value):
    """Resources, sorted by name, with their payloads."""

    resources: tuple[Resource, ...] = ()


class CreateResourceRequest(Order):
    """Create a resource of an existing kind. Repeating a request with the same request ID creates only one."""

    spec: ResourceSpec
    request_id: str = ""


class UpdateResourceRequest(Order):
    """Update a resource's labels and payload. Its name and kind are immutable."""

    resource_id: ResourceId
    version: int
    spec: ResourceSpec


class RemoveResourceRequest(Order):
    """Remove a resource."""

    resource_id: ResourceId


LIST_EXTENSIONS = declare_user_list("control.list_extensions", ListRequest, ExtensionList)
GET_EXTENSION = declare_user_query("control.get_extension", GetRequest, ExtensionReply)
CREATE_EXTENSION = declare_user_write("control.create_extension", CreateExtensionRequest, ExtensionReply)
REMOVE_EXTENSION = declare_user_write("control.remove_extension", RemoveExtensionRequest, Empty)
LIST_RESOURCES = declare_user_list("control.list_resources", ListRequest, ResourceList)
GET_RESOURCE = declare_user_query("control.get_resource", GetRequest, ResourceReply)
CREATE_RESOURCE = declare_user_write("control.create_resource", CreateResourceRequest, ResourceReply)
UPDATE_RESOURCE = declare_user_write("control.update_resource", UpdateResourceRequest, ResourceReply)
REMOVE_RESOURCE = declare_user_write("control.remove_resource", RemoveResourceRequest, Empty)
