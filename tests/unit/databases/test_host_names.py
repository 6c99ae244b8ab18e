"""Tests that a database's address is a valid host name that resolves only to that database."""

from __future__ import annotations

import re
from itertools import product

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import specs
from swarmbus.features.databases.core.attaching import describe_invalid_host
from swarmbus.features.databases.core.concurrent_changes import merge_settings
from swarmbus.features.databases.objects import DEFINITION_LABEL
from swarmbus.features.databases.records import Database
from swarmbus.kit.model.ids import NetworkId, SecretId
from swarmbus.kit.model.networking.host_names import to_host_name
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.overlay.core.dns_records import ClusterDnsRecords, may_be_cluster_name
from tests.support.inputs.stored_databases import build_labeled_server, parse_labeled_server
from tests.unit.databases.test_database_attachments import DB, a_database, parse
from tests.unit.overlay.test_overlay_names import BACK, FRONT, NETWORKS, service


def build_server(database: Database) -> ServiceSpec:
    secrets = {name: SecretId(name) for name in specs.list_secret_files(database)}
    return build_labeled_server(database, specs.References(image="", secret_ids=secrets, network_id=NetworkId("n")))


@pytest.mark.parametrize(
    "name", ["blog_db", "A_-_b", "123", "0x7f", "localhost", "a_".ljust(specs.NAME_LENGTH_MAX, "b")]
)
def test_host_of_invalid_name_is_valid_alias_of_server(name: str) -> None:
    server = build_server(a_database(name))
    host = specs.build_attachment(parse_labeled_server(server), "", is_on_network=True).variables["PGHOST"]
    assert re.fullmatch(r"([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.)+internal", host)
    assert server.task.networks[0].aliases == (host,)
    assert may_be_cluster_name(tuple(host.split(".")), ())


def test_valid_name_is_its_own_host() -> None:
    server = build_server(a_database("Blog-db"))
    assert specs.get_address(parse_labeled_server(server), is_on_network=True) == ("Blog-db", 5432)
    assert not server.task.networks[0].aliases


def test_similar_names_have_different_hosts() -> None:
    names = [f"a{''.join(each)}b" for each in product("a-_", repeat=4)]
    assert len(set(map(to_host_name, names))) == len(names)


def test_server_without_alias_keeps_its_spec_and_url() -> None:
    new = build_server(DB)
    stored = replace(new, task=replace(new.task, networks=(replace(new.task.networks[0], aliases=("db",)),)))
    old = parse_labeled_server(stored)
    assert build_server(old) == stored
    assert "host_name" not in stored.annotations.labels[DEFINITION_LABEL]
    assert specs.get_address(old, is_on_network=True) == ("shop_db", 5432)
    assert "`swarmctl db update shop_db`" in describe_invalid_host(old, parse("web: {image: a}"))
    assert not describe_invalid_host(old, parse("web: {x-driver: process, command: a}"))
    assert not describe_invalid_host(DB, parse("web: {image: a}"))
    assert merge_settings(old, old, DB) == DB, "a concurrent command must not remove the alias"


@pytest.mark.parametrize("has_alias", [True, False])
def test_alias_of_another_stack_does_not_capture_host(has_alias: bool) -> None:
    host = to_host_name("shop_db")
    services = (
        replace(service(FRONT, ("other_web", host), ("10.0.1.2",)), stack="other"),
        replace(service(BACK, ("shop_db", host) if has_alias else ("shop_db",), ("10.0.0.2",)), stack="shop"),
    )
    records = ClusterDnsRecords(NETWORKS, {}, services, {}, is_complete=True)
    for stack in "shop", "third", "":
        assert records._find_best_match(host, (FRONT, BACK), stack).addresses == ("10.0.0.2",)
