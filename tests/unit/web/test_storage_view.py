"""Tests the dashboard's storage data: volumes, backups, secrets, configs, and certificates, with their users and
issues.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.features.alerts.records import ADDRESS_OF
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import ConfigId, LocalVolumeId, NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import (
    CertificateOrder,
    Config,
    JobStatus,
    LocalVolume,
    Meta,
    Node,
    NodeDescription,
    NodeStatus,
    SavedVolume,
    Secret,
    Service,
)
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    CronSchedule,
    FileTarget,
    ReplicatedJob,
    SecretReference,
    SecretSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.web.core.dashboard_state import build_dashboard_state
from swarmbus.web.core.issues import format_issues as shown_needs
from swarmbus.web.core.storage_view import StorageObjects

NOW = 1_700_000_000.0
SITE = service_spec("shop", image="shop:1", ports=["published=443,target=80,host=shop.example.org,tls=auto"])
READS = SecretReference(secret_id=SecretId("k2"), secret_name="key", target=FileTarget(name="key"))
SHOP = Service(
    id=ServiceId("shop"),
    spec=replace(SITE, task=replace(SITE.task, container=replace(SITE.task.container, secrets=(READS,)))),
)
VOLUME = LocalVolumeEntry(
    volume=LocalVolume(
        id=LocalVolumeId("n//data"), node_id=NodeId("n"), held=HeldVolume(name="data", size_bytes=5 << 20), kept=True
    ),
    used_by=("db.1",),
)
NODE = Node(id=NodeId("n"), description=NodeDescription(hostname="alpha"), status=NodeStatus(state=NodeState.READY))


def secret(name: str, number: int = 1, newer: str = "") -> Secret:
    spec = SecretSpec(annotations=Annotations(name=name))
    after = SecretId(newer) if newer else None
    return Secret(
        id=SecretId(f"{name[0]}{number}"), meta=Meta(created_at=NOW - 60), spec=spec, number=number, superseded_by=after
    )


def seen(*services: Service, issues: tuple[Issue, ...] = (), **storage: Any) -> dict[str, Any]:
    return build_dashboard_state((NODE,), services, (), (), (), now=NOW, issues=issues, data=StorageObjects(**storage))


def test_secret_is_listed_once_with_its_services() -> None:
    config = Config(id=ConfigId("c"), spec=ConfigSpec(annotations=Annotations(name="site.conf"), data=b"hush"))
    address = replace(secret("alert-phone"), spec=SecretSpec(annotations=Annotations(labels={ADDRESS_OF: "phone"})))
    some = (secret("key", 2), secret("key", 1, "k2"), secret("old"), address)
    result = seen(SHOP, secrets=some, configs=(config,))
    summary = [(each["name"], each["version"], each["used_by"]) for each in result["secrets"]]
    assert summary == [("key", 2, ["shop"]), ("old", 1, [])]
    assert result["configs"][0]["used_by"] == []
    assert "hush" not in str(result)


@pytest.mark.parametrize(
    ("storage", "status"),
    [
        ({}, "wait"),
        ({"secrets": (secret("shop.example.org"),)}, "good"),
        ({"orders": (CertificateOrder(secret="shop.example.org", names=(), problem="no such name"),)}, "wait"),
        ({"issues": (Issue(kind="certificate", id="shop.example.org", name="", severity="bad", text="no"),)}, "warn"),
    ],
)
def test_certificate_status_is_issued_pending_or_failed(storage: dict[str, Any], status: str) -> None:
    result = seen(SHOP, **storage)
    [service] = result["services"]
    assert result["certificates"][service["certificate"]]["standing"] == status


def backup(**fields: Any) -> Service:
    spec = service_spec("backup-data", command=["swarmctl", "volume", "save", "data"])
    task = replace(spec.task, copies=VolumeCopy(name="data"))
    mode = ReplicatedJob(schedule=CronSchedule(cron="0 3 * * *"))
    return Service(id=ServiceId("job"), spec=replace(spec, task=task, mode=mode), **fields)


def test_volume_view_lists_backups_and_next_scheduled_backup() -> None:
    saved = (SavedVolume(id="old", at=NOW - 90_000), SavedVolume(id="new", at=NOW - 3600, size_bytes=9))
    result = seen(backup(job_status=JobStatus(saved=saved)), local=(VOLUME,))
    [volume] = result["volumes"]
    assert (volume["node_name"], volume["used_by"], volume["standing"]) == ("alpha", ["db.1"], "good")
    assert [each["id"] for each in volume["backup"]["saved"]] == ["new", "old"]
    assert (volume["backup"]["saved"][0]["at"], volume["backup"]["words"]) == (NOW - 3600, "every night at 03:00")
    assert [(each["name"], each["text"]) for each in result["next"]] == [("data", "is backed up")]


def test_volume_view_includes_problem_and_suggested_fix() -> None:
    bare = VolumeProblem(volume="data", node="", what="never backed up: data (db.1)", remedy="back it up")
    [volume] = seen(local=(VOLUME,), problems=(bare,))["volumes"]
    assert (volume["standing"], volume["why"], volume["mend"]) == ("done", bare.what, "back it up")
    issue = Issue(kind="volume", id="data@", name="data", severity="warn", text=bare.what)
    result = seen(local=(VOLUME,), problems=(bare,), issues=(issue,))
    assert result["volumes"][0]["standing"] == "warn"
    assert result["verdict"]["text"].endswith(", 1 volume needs attention")
    waits = VolumeProblem(volume="data, logs", node="alpha", what="db.1 waits", service="db", tasks=("db.1",))
    issue = Issue(kind="service", id="db", name="db", severity="bad", text=waits.what)
    [volume] = seen(local=(VOLUME,), problems=(waits,), issues=(issue,))["volumes"]
    assert (volume["standing"], volume["why"]) == ("bad", "db.1 waits")


def test_volume_has_issue_of_its_backup() -> None:
    overdue = Issue(kind="backup", id="job", name="data", severity="warn", text="the backup of data is overdue")
    [volume] = seen(backup(), local=(VOLUME,), issues=(overdue,))["volumes"]
    assert (volume["standing"], volume["why"]) == ("warn", overdue.text)


@pytest.mark.parametrize(
    ("issue", "opens", "text"),
    [
        (("service", "shop", "shop", "service shop runs 0 of 1 task: x"), ("service", "shop"), "runs 0 of 1 task: x"),
        (("update", "shop", "shop", "service shop: undone"), ("service", "shop"), "undone"),
        (("port", "shop:443/tcp", "shop", "port 443 is taken"), ("service", "shop"), "port 443 is taken"),
        (("certificate", "shop.example.org", "shop.example.org", "no"), ("service", "shop"), "no"),
        (("node", "n", "alpha", "node alpha is down"), ("node", "n"), "is down"),
        (
            ("disk", "n:/srv", "alpha", "a disk of node alpha runs full"),
            ("node", "n"),
            "a disk of node alpha runs full",
        ),
        (("backup", "job", "data", "none"), ("volume", "n//data"), "none"),
        (("volume", "data@alpha", "data", "away"), ("volume", "n//data"), "away"),
        (("volume", "old@alpha", "old", "away"), ("", "old@alpha"), "away"),
    ],
)
def test_issue_links_to_affected_object(issue: tuple[str, ...], opens: tuple[str, str], text: str) -> None:
    kind, object_id, name, summary = issue
    state = seen(SHOP, backup(), local=(VOLUME,))
    service_id = "shop" if kind == "certificate" else ""
    found = Issue(kind=kind, id=object_id, name=name, severity="warn", text=summary, service_id=service_id)
    [each] = shown_needs((found,), state)
    assert ((each["kind"], each["id"]), each["text"]) == (opens, text)


def test_expiring_certificate_has_warning_status() -> None:
    [name] = seen(SHOP)["certificates"]
    expired = Issue(kind="certificate", id=name.lower(), name=name, severity="bad", text="it ran out")
    [result] = seen(SHOP, issues=(expired,))["certificates"].values()
    assert (result["standing"], result["why"]) == ("warn", "it ran out")
