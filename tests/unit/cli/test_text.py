"""Tests for parsing durations, sizes, ports, and mounts."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model import parsing
from swarmbus.kit.model.specs import HttpConfig, IngressConfig, Mount, PortConfig
from swarmbus.kit.model.states import BalanceAlgorithm, MountType, Protocol, PublishMode
from swarmbus.kit.model.syntax.time_format import format_age, format_duration, format_size, format_timestamp


@pytest.mark.parametrize(
    ("written", "seconds"),
    [("0", 0), ("10", 10), ("500ms", 0.5), ("1m30s", 90), ("1h", 3600), ("2d", 172800), ("1.5s", 1.5), ("1h 2m", 3720)],
)
def test_duration_strings_parse_to_seconds(written: str, seconds: float) -> None:
    assert parsing.parse_duration_s(written, "x") == pytest.approx(seconds)


@pytest.mark.parametrize("written", ["9999999999d", "9" * 400])
def test_huge_duration_is_capped_within_date_range(written: str) -> None:
    assert format_timestamp(time.time() + parsing.parse_duration_s(written, "x")) > "2300"


@pytest.fixture
def in_kolkata(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Use a time zone that is five and a half hours ahead of UTC."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Asia/Kolkata")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        ("10m", 1_800_000_000 - 600),
        ("1700000000", 1_700_000_000),
        ("2026-01-31T12:00:00Z", 1_769_860_800),
        ("2026-01-31T13:00:00+01:00", 1_769_860_800),
        ("2026-01-31T17:30:00", 1_769_860_800),
        ("2026-01-31", 1_769_817_600 - 19800),
    ],
)
def test_time_strings_parse_to_unix_timestamps(written: str, seconds: float, in_kolkata: None) -> None:
    assert parsing.moment(written, "x", now=1_800_000_000) == seconds


@pytest.mark.parametrize("written", ["2026-13-01", "yesterday", ""])
def test_invalid_time_is_rejected(written: str) -> None:
    with pytest.raises(InvalidArgument):
        parsing.moment(written, "--since", now=0)


@pytest.mark.parametrize(("written", "count"), [("64m", 64 << 20), ("1.5GiB", 3 << 29), ("4096", 4096), ("1kb", 1024)])
def test_size_strings_parse_to_bytes(written: str, count: int) -> None:
    assert parsing.parse_size_bytes(written, "x") == count


@pytest.mark.parametrize(
    ("written", "port"),
    [
        ("8080:80", PortConfig(published_port=8080, target_port=80)),
        ("80", PortConfig(target_port=80)),
        (":80", PortConfig(target_port=80)),
        ("0:80", PortConfig(target_port=80)),
        ("published=0,target=80", PortConfig(target_port=80)),
        ("Published=8080,Target=80,Protocol=TCP", PortConfig(published_port=8080, target_port=80)),
        ("53:5353/udp", PortConfig(published_port=53, target_port=5353, protocol=Protocol.UDP)),
        (
            "published=8080,target=80,mode=host,name=http",
            PortConfig(published_port=8080, target_port=80, publish_mode=PublishMode.HOST, name="http"),
        ),
        (
            "target=80,host=a.example,host=*.b.example,path=/api,tls-secret=site,balance=maglev,idle-timeout=0",
            PortConfig(
                target_port=80,
                ingress=IngressConfig(
                    http=HttpConfig(hosts=("a.example", "*.b.example"), paths=("/api",)),
                    tls_secret="site",
                    algorithm=BalanceAlgorithm.MAGLEV,
                    idle_timeout_s=0,
                ),
            ),
        ),
        (
            "target=80,address=10.0.0.1,address=::1,node=node.labels.edge==yes,local-first",
            PortConfig(
                target_port=80,
                ingress=IngressConfig(
                    addresses=("10.0.0.1", "::1"), nodes=("node.labels.edge==yes",), local_first=True
                ),
            ),
        ),
    ],
)
def test_port_strings_parse_to_port_configs(written: str, port: PortConfig) -> None:
    assert parsing.port(written, "x") == port


@pytest.mark.parametrize(
    ("written", "numbers"),
    [
        ("8080:80", [(8080, 80)]),
        ("8080-8081:80-81", [(8080, 80), (8081, 81)]),
        ("8080-8081:80", [(8080, 80), (8081, 80)]),
        ("80-81", [(0, 80), (0, 81)]),
        (":80-81", [(0, 80), (0, 81)]),
        ("8080-8080:80-80", [(8080, 80)]),
        ("published=8080,target=80", [(8080, 80)]),
    ],
)
def test_port_ranges_expand_to_individual_ports(written: str, numbers: list[tuple[int, int]]) -> None:
    assert [(port.published_port, port.target_port) for port in parsing.ports(written, "x")] == numbers
    if "=" not in written:
        assert {port.protocol for port in parsing.ports(f"{written}/udp", "x")} == {Protocol.UDP}


@pytest.mark.parametrize(
    ("written", "parts"),
    [
        ("a=b", ("a", "b")),
        ("a", ("a", "")),
        (" a = b ", ("a", "b ")),
        ("a= b", ("a", " b")),
        ("a=b = c", ("a", "b = c")),
    ],
)
def test_key_value_strings_parse_to_pairs(written: str, parts: tuple[str, str]) -> None:
    assert parsing.pair(written, "x") == parts


@pytest.mark.parametrize(
    ("written", "mount"),
    [
        (
            "type=bind,src=/a,dst=/b,readonly",
            Mount(type=MountType.BIND, source="/a", target="/b", read_only=True),
        ),
        ("Type=bind,Source=/a,Target=/b,ReadOnly", Mount(source="/a", target="/b", read_only=True)),
        ("source=data,target=/b", Mount(type=MountType.VOLUME, source="data", target="/b")),
        (
            "type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1777",
            Mount(type=MountType.TMPFS, target="/t", tmpfs_size_bytes=1 << 20, tmpfs_mode=0o1777),
        ),
        (
            'type=volume,src=d,target=/b,volume-driver=local,volume-opt=type=nfs,"volume-opt=o=addr=10.0.0.1,rw",volume-label=a=b',
            Mount(
                type=MountType.VOLUME,
                source="d",
                target="/b",
                volume_driver="local",
                volume_driver_options={"type": "nfs", "o": "addr=10.0.0.1,rw"},
                labels={"a": "b"},
            ),
        ),
        (
            "type=bind,source=/a,target=/b,bind-propagation=rslave,bind-nonrecursive,consistency=cached",
            Mount(source="/a", target="/b", propagation="rslave", non_recursive=True, consistency="cached"),
        ),
        (
            "type=bind,source=/a,target=/b,readonly,bind-recursive=readonly",
            Mount(source="/a", target="/b", read_only=True, read_only_force_recursive=True),
        ),
        (
            "type=volume,source=c,target=/c,volume-pin=no,volume-label=a=b",
            Mount(type=MountType.VOLUME, source="c", target="/c", labels={"a": "b", "swarmbus.keep": "no"}),
        ),
    ],
)
def test_mount_strings_parse_to_mount_specs(written: str, mount: Mount) -> None:
    assert parsing.mount(written, "x") == mount


@pytest.mark.parametrize(
    ("parse", "written"),
    [
        (parsing.parse_duration_s, "soon"),
        (parsing.parse_duration_s, ""),
        (parsing.parse_duration_s, "-5s"),
        (parsing.parse_duration_s, "5s later"),
        (parsing.parse_size_bytes, "big"),
        (parsing.parse_size_bytes, "-1"),
        (parsing.nano_cpus, "two"),
        (parsing.nano_cpus, "nan"),
        (parsing.parse_int, "-1"),
        (parsing.parse_int, "1.5"),
        (parsing.parse_int, "9" * 20),
        (parsing.parse_int, "9" * 5000),
        (parsing.parse_size_bytes, f"{'9' * 12}t"),
        (parsing.parse_size_bytes, "9" * 400),
        (parsing.nano_cpus, "9" * 400),
        (parsing.ratio, "1.5"),
        (parsing.pair, "=x"),
        (parsing.port, "99999:80"),
        (parsing.port, "8080:"),
        (parsing.port, "²:80"),
        (parsing.port, f"{'9' * 5000}:80"),
        (parsing.ports, "8000-8010:80-81"),
        (parsing.ports, "8010-8000:80"),
        (parsing.ports, "1-65535"),
        (parsing.ports, "8000-:80"),
        (parsing.ports, "localhost:8000-8001:80-81"),
        (parsing.port, "8080:80/icmp"),
        (parsing.port, "localhost:8080:80"),
        (parsing.port, "8000-8010:80"),
        (parsing.port, "published=80"),
        (parsing.port, "target=80,colour=red"),
        (parsing.mount, "type=bind,target=/x"),
        (parsing.mount, "type=bind,source=/a,target=/x,bind-recursive=perhaps"),
        (parsing.mount, "type=bind,source=/x"),
        (parsing.mount, "type=volume,source=x,target=/x,volume-pin=perhaps"),
        (parsing.mount, "type=tmpfs,target=/x,volume-pin=yes"),
        (parsing.mount, "type=blob,source=/x,target=/y"),
        (parsing.mount, "source=/x,target=/y,readonly=perhaps"),
        (parsing.mount, "type=bind,source=/x,target=/y,volume-nocopy"),
    ],
)
def test_unparsable_value_is_rejected_with_its_flag(parse: Callable[[str, str], object], written: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse(written, "--flag")
    assert [problem.path for problem in caught.value.problems] == ["--flag"]


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0.2, "a moment"),
        (1, "1 second"),
        (59, "59 seconds"),
        (60, "1 minute"),
        (7200, "2 hours"),
        (1e6, "11 days"),
        (2e6, "3 weeks"),
    ],
)
def test_elapsed_seconds_format_as_readable_age(seconds: float, expected: str) -> None:
    assert format_age(seconds) == expected


@pytest.mark.parametrize("written", ["500ms", "10s", "1m30s", "2h", "1h1m1s", "90d", "0s"])
def test_formatted_duration_round_trips(written: str) -> None:
    assert format_duration(parsing.parse_duration_s(written, "x")) == written


def test_formatted_size_round_trips() -> None:
    assert parsing.parse_size_bytes(format_size(64 << 20), "x") == 64 << 20
