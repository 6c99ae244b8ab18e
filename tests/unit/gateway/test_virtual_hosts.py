"""Tests routing by host name and path, and parsing the server name from a TLS ClientHello."""

from __future__ import annotations

import random
import ssl

import pytest

from swarmbus.gateway.core.http.virtual_hosts import VirtualHosts, host_and_path, list_path_interpretations
from swarmbus.gateway.core.load_balancing.client_hello import HELLO_BYTES_MAX, InvalidClientHello, parse_server_name
from tests.support.seeds import SEED


def virtual_hosts() -> VirtualHosts[str]:
    found: VirtualHosts[str] = VirtualHosts()
    found.add(["shop.example.org"], [], "shop")
    found.add(["shop.example.org"], ["/api/", "/admin/users"], "api")
    found.add(["*.example.org"], [], "wild")
    found.add([], ["/status"], "status")
    return found


@pytest.mark.parametrize(
    ("name", "path", "owner"),
    [
        ("shop.example.org", "/", "shop"),
        ("SHOP.Example.ORG.", "/", "shop"),
        ("shop.example.org", "/api", "api"),
        ("shop.example.org", "/api/v1/things", "api"),
        ("shop.example.org", "/apiary", "shop"),
        ("shop.example.org", "/admin", "shop"),
        ("shop.example.org", "/admin/users/1", "api"),
        ("shop.example.org", "/status", "shop"),
        ("blog.example.org", "/", "wild"),
        ("a.blog.example.org", "/", None),
        ("example.org", "/", None),
        ("example.org", "/status/now", "status"),
        ("", "/status", "status"),
    ],
)
def test_routing_prefers_most_specific_host_then_most_specific_path(name: str, path: str, owner: str | None) -> None:
    assert virtual_hosts().owner(name, path) == owner


def test_lookup_by_hostname_alone_returns_service_that_serves_that_host() -> None:
    assert virtual_hosts().owner_of_name("shop.example.org") in {"shop", "api"}
    assert virtual_hosts().owner_of_name("x.example.org") == "wild"
    assert virtual_hosts().owner_of_name("elsewhere") == "status"


@pytest.mark.parametrize(
    ("host", "target", "expected"),
    [
        (b"a.example:8080", b"/x/y?z=/w#f", ("a.example", "/x/y")),
        (b"[fd00::1]:80", b"/", ("fd00::1", "/")),
        (b"a.example", b"http://b.example:81/p?q", ("b.example", "/p")),
        (b"a.example", b"http://b.example", ("b.example", "/")),
        (b"a.example", b"*", ("a.example", "/")),
        (b"", b"/", ("", "/")),
    ],
)
def test_host_and_path_are_extracted_from_request(host: bytes, target: bytes, expected: tuple[str, str]) -> None:
    assert host_and_path(host, target) == expected


# -- TLS ClientHello


def hello(name: str | None) -> bytes:
    """Return the ClientHello of a standard library client."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(incoming, outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("name", ["shop.example.org", "a." * 100 + "example"])
def test_sni_is_parsed_from_complete_client_hello_and_not_from_partial_one(name: str) -> None:
    data = hello(name)
    assert parse_server_name(data) == name
    assert all(parse_server_name(data[:length]) is None for length in range(len(data)))


def test_tls_client_hello_split_across_records_is_parsed() -> None:
    data = hello("shop.example.org")
    body = data[5:]
    parts = [body[start : start + 7] for start in range(0, len(body), 7)]
    cut = b"".join(data[:3] + len(part).to_bytes(2, "big") + part for part in parts)
    assert parse_server_name(cut) == "shop.example.org"


def test_tls_client_hello_without_sni_has_empty_server_name() -> None:
    assert parse_server_name(hello(None)) == ""


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        b"\x16\x03\x01\x00\x00",
        b"\x16\x03\x01\x00\x04\x02\x00\x00\x00",
        b"\x16\x03\x01\x00\x04\x01\xff\xff\xff",
        b"\x16\x03\x01\x00\x06\x01\x00\x00\x02ab",
        (b"\x16\x03\x01\x00\x01\x01" * HELLO_BYTES_MAX)[:HELLO_BYTES_MAX],
    ],
)
def test_invalid_tls_client_hello_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidClientHello):
        parse_server_name(data)


def test_tls_client_hello_parser_never_crashes_on_arbitrary_bytes() -> None:
    rng = random.Random(SEED)
    for _ in range(3000):
        data = bytearray(hello("a.example") if rng.random() < 0.02 else b"\x16\x03\x01" + rng.randbytes(60))
        for _ in range(rng.randrange(4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            parse_server_name(bytes(data))
        except InvalidClientHello:
            continue


@pytest.mark.parametrize(
    ("path", "owners"),
    [
        ("/admin/x", {"admin"}),
        ("//admin/x", {"admin"}),
        ("/%61dmin/x", {"admin"}),
        ("/admin/a/../b", {"admin"}),
        ("/projects/a%2Fb;v=1", {"site"}),
        ("/caf%C3%A9", {"cafe"}),
        ("/caf\xc3\xa9/menu", {"cafe"}),
        ("/x/../admin/x", {"admin", "site"}),
        ("/admin/%2e%2e/x", {"admin", "site"}),
        ("/x/..;/admin", {"admin", "site"}),
        ("/x\\..\\admin", {"admin", "site"}),
        ("/admin%2Fx", {"admin", "site"}),
    ],
)
def test_routing_considers_every_way_that_backend_could_interpret_request_path(path: str, owners: set[str]) -> None:
    hosts: VirtualHosts[str] = VirtualHosts()
    for paths, owner in (((), "site"), (("/admin",), "admin"), (("/café",), "cafe")):
        hosts.add((), paths, owner)
    assert {hosts.owner("shop", each) for each in list_path_interpretations(path)} == owners
