"""Tests admission requests for standalone containers on cluster networks, and the rewritten requests to the engine."""

from __future__ import annotations

import pytest

from swarmbus.kit.messages.standalone_containers import AttachContainerReply, ContainerAttachment
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.spec.json import Json
from swarmbus.web.core.engine import is_engine_request
from swarmbus.web.core.standalone_containers import (
    build_attach_request,
    build_attachment_labels,
    engine_create_request,
    engine_network_name,
    find_recorded_attachment,
    is_never_started,
    networks_of_container,
    task_if_last_network,
    with_cluster_network_names,
)

SHOP = ContainerAttachment(network_id=NetworkId("n1"), addresses=("10.0.0.5", "fd05::5"), name_server="10.0.0.254")
LAN = ContainerAttachment(network_id=NetworkId("n2"), addresses=("10.0.1.5",))
ENGINE_NETWORKS = [
    {"Name": "lan", "Labels": {}},
    {"Name": "swarmbus-n1", "Labels": {"swarmbus.network.id": "n1", "swarmbus.network.name": "shop"}},
]
FILE = "/state/worker/guests/t1"


def create_body(mode: str, **endpoints: Json) -> Json:
    return {"Image": "pg", "HostConfig": {"NetworkMode": mode}, "NetworkingConfig": {"EndpointsConfig": endpoints}}


@pytest.mark.parametrize(
    ("body", "networks"),
    [
        ({}, ()),
        ({"HostConfig": {"NetworkMode": "default"}}, ()),
        ({"HostConfig": {"NetworkMode": "container:abc"}}, ()),
        (create_body("host"), ()),
        (create_body("shop", shop={}, back={}), ("shop", "back")),
    ],
)
def test_user_defined_networks_are_extracted_from_create_request(body: Json, networks: tuple[str, ...]) -> None:
    assert networks_of_container(body) == networks


def test_admission_request_includes_aliases_and_dns_settings() -> None:
    body = create_body("shop", shop={"Aliases": ["dump"], "IPAMConfig": {"IPv4Address": "10.0.0.9"}})
    body["HostConfig"] |= {"Dns": ["9.9.9.9"], "DnsSearch": ["corp"]}
    request = build_attach_request(body, "box", ["shop"])
    (attachment,) = request.networks
    assert (attachment.target, attachment.aliases, attachment.addresses) == ("shop", ("dump",), ("10.0.0.9",))
    assert (request.name, request.image, request.name_servers, request.dns_search) == (
        "box",
        "pg",
        ("9.9.9.9",),
        ("corp",),
    )


def test_engine_request_uses_allocated_network_and_address() -> None:
    body = create_body("shop", shop={"Aliases": ["dump"]})
    made = engine_create_request(body, {"shop": SHOP}, {"swarmbus.guest.id": "t1"}, FILE)
    host = made["HostConfig"]
    assert host["NetworkMode"] == "swarmbus-n1"
    assert host["Mounts"] == [{"Type": "bind", "Source": FILE, "Target": "/etc/resolv.conf"}]
    (endpoint,) = made["NetworkingConfig"]["EndpointsConfig"].items()
    addresses = {"IPv4Address": "10.0.0.5", "IPv6Address": "fd05::5"}
    assert endpoint == ("swarmbus-n1", {"Aliases": [], "IPAMConfig": addresses})
    assert made["Labels"] == {"swarmbus.guest.id": "t1"}
    assert body["HostConfig"] == {"NetworkMode": "shop"}, "the requested HostConfig must be unchanged"


def test_container_uses_docker_dns_when_it_also_has_local_networks() -> None:
    mixed = engine_create_request(create_body("shop", shop={}, lan={}), {"shop": SHOP}, {}, FILE)
    assert (mixed["HostConfig"].get("Mounts"), mixed["HostConfig"]["Dns"]) == (None, ["10.0.0.254"])
    bridge = engine_create_request(create_body("back", back={"Aliases": ["a"]}), {"back": LAN}, {}, "")
    assert bridge["NetworkingConfig"]["EndpointsConfig"]["swarmbus-n2"]["Aliases"] == ["a"]
    assert "Dns" not in bridge["HostConfig"]


def test_user_resolv_conf_mount_is_preserved() -> None:
    for more in ({"Binds": ["/my:/etc/resolv.conf:ro"]}, {"Mounts": [{"Target": "/etc/resolv.conf"}]}):
        body = create_body("shop")
        body["HostConfig"] |= more
        assert engine_create_request(body, {"shop": SHOP}, {}, FILE)["HostConfig"].get("Mounts") == more.get("Mounts")


def test_malformed_create_request_is_left_for_engine_to_reject() -> None:
    malformed: Json = {"HostConfig": {"NetworkMode": "shop", "Mounts": 5, "Binds": {"a": 1}, "Dns": "x"}, "Labels": [1]}
    malformed["NetworkingConfig"] = {"EndpointsConfig": {"shop": 7}}
    assert build_attach_request(malformed, "", ["shop"]).name_servers == ()
    assert engine_create_request(malformed, {"shop": SHOP}, {}, FILE)["HostConfig"]["NetworkMode"] == "swarmbus-n1"


def test_container_inspect_shows_cluster_network_names() -> None:
    endpoint = {"NetworkID": "f" * 64, "IPAddress": "10.0.0.5", "IPAMConfig": {"IPv4Address": "10.0.0.5"}}
    inspected: Json = {
        "HostConfig": {"NetworkMode": "swarmbus-n1"},
        "NetworkSettings": {"Networks": {"swarmbus-n1": endpoint, "lan": {}}},
        "Config": {"Labels": {"swarmbus.guest.id": "t1"}},
    }
    translated = with_cluster_network_names(inspected, ENGINE_NETWORKS)
    assert translated["HostConfig"]["NetworkMode"] == "shop"
    assert translated["NetworkSettings"]["Networks"] == {
        "shop": {"NetworkID": "n1", "IPAddress": "10.0.0.5", "IPAMConfig": {}},
        "lan": {},
    }
    assert (
        engine_network_name("shop", ENGINE_NETWORKS),
        engine_network_name("n1", ENGINE_NETWORKS),
        engine_network_name("lan", ENGINE_NETWORKS),
    ) == ("swarmbus-n1", "swarmbus-n1", "")
    assert task_if_last_network("swarmbus-n1", inspected) == "t1"
    assert task_if_last_network("swarmbus-n2", inspected) is None, "the container is still attached to another network"


def test_reconnecting_compose_container_to_network_reuses_its_allocated_address() -> None:
    admitted = AttachContainerReply(task_id=TaskId("t1"), places=(SHOP, LAN))
    container: Json = {"Config": {"Labels": build_attachment_labels(admitted)}, "State": {"Status": "created"}}
    assert is_never_started(container)
    assert find_recorded_attachment("swarmbus-n1", container) == SHOP
    assert find_recorded_attachment("swarmbus-n3", container) is None
    assert find_recorded_attachment("swarmbus-n1", {"Config": {"Labels": None}}) is None


def test_container_create_and_inspect_requests_are_intercepted_instead_of_proxied() -> None:
    assert not is_engine_request("POST", "/containers/create")
    assert not is_engine_request("GET", "/containers/box/json")
    assert is_engine_request("GET", "/containers/json")
    assert is_engine_request("POST", "/containers/box/start")
