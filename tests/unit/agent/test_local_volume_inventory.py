"""Tests for which local volumes are reported to the leader, and for distinguishing removed volumes from unavailable
ones.
"""

from __future__ import annotations

import pytest

from swarmbus.agent.core.task_bundle import NodeFacts
from swarmbus.agent.core.volume_inventory import (
    LocalVolumeInventory,
    ScannedVolume,
    VolumeScanResult,
    mounted_volumes,
    needs_report,
)
from swarmbus.kit.messages.session import VolumePin
from swarmbus.kit.model.specs import ContainerSpec, Mount, Platform
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import VOLUMES_MAX, HeldVolume, VolumeKey
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task

DATA, CACHE = VolumeKey(engine="", name="data"), VolumeKey(engine="", name="cache")
MIB = 1 << 20


def found(name: str, *, mark: str = "1", made_at: float = 5.0, on_own_disk: bool = False) -> ScannedVolume:
    return ScannedVolume(name=name, mark=mark, made_at=made_at, on_own_disk=on_own_disk, is_empty=False)


def listing(*names: str, location: str = "disk", engine: str = "") -> VolumeScanResult:
    return VolumeScanResult(engine=engine, location_id=location, found=tuple(map(found, names)))


def names(volumes: tuple[HeldVolume, ...]) -> list[str]:
    return [held.name for held in volumes]


def reported(inventory: LocalVolumeInventory) -> tuple[list[str], list[str], tuple[str, ...]]:
    report = inventory.build_report(())
    return names(report.volumes), names(report.removed), report.engines


def test_volume_is_reported_removed_when_it_disappears_between_scans() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data", "cache"))
    assert reported(inventory) == (["cache", "data"], [], ("",))
    inventory.apply(listing("cache"))
    assert reported(inventory) == (["cache"], ["data"], ("",))
    report = inventory.build_report(())
    assert [held.made_at for held in report.removed] == [5.0]
    inventory.on_report_acknowledged(report)
    assert reported(inventory) == (["cache"], [], ("",))


def test_missing_volume_is_not_reported_removed_when_disk_may_be_detached() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    again = LocalVolumeInventory(inventory.records_to_persist)
    again.apply(listing())
    assert reported(again) == ([], [], ("",)), "a volume that this agent never saw must not be reported as removed"
    inventory.apply(listing(location="another disk"))
    assert reported(inventory) == ([], [], ("",))
    inventory.apply(listing("data"))
    assert reported(inventory) == (["data"], [], ("",))


def test_volumes_are_not_reported_removed_when_their_storage_is_unreadable() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    inventory.apply(listing("other", engine="docker", location="run 1"))
    inventory.apply(VolumeScanResult(engine="docker"))
    assert reported(inventory) == (["data", "other"], [], ("",))
    inventory.apply(listing(engine="docker", location="run 2"))
    assert reported(inventory) == (["data"], [], ("", "docker")), "a restarted engine may be missing its disk"
    inventory.apply(VolumeScanResult())
    inventory.apply(listing())
    assert reported(inventory) == ([], ["data"], ("", "docker")), (
        "the removal must be reported once the same disk is back"
    )


def test_unreadable_volume_is_not_reported_removed() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    inventory.apply(VolumeScanResult(location_id="disk", unreadable=("data",)))
    assert reported(inventory) == ([], [], ("",))


def test_empty_mount_point_of_detached_disk_is_not_reported_as_volume() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(VolumeScanResult(location_id="disk", found=(found("data", mark="2", on_own_disk=True),)))
    for each in (inventory, LocalVolumeInventory(inventory.records_to_persist)):
        each.apply(listing("data"))
        assert reported(each) == ([], [], ("",))
        each.apply(VolumeScanResult(location_id="disk", found=(found("data", mark="2", on_own_disk=True),)))
        assert reported(each)[0] == ["data"]


def test_recreated_volume_does_not_inherit_size_or_age_of_previous_volume() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    inventory.record_usage(DATA, size_bytes=MIB, written_at=100.0)
    before = inventory.find(DATA)
    inventory.apply(VolumeScanResult(location_id="disk", found=(found("data", mark="2", made_at=9.0),)))
    after = inventory.find(DATA)
    assert before == HeldVolume(name="data", made_at=5.0, size_bytes=MIB, written_at=100.0)
    assert after == HeldVolume(name="data", made_at=9.0)


def test_restarted_agent_restores_volume_age_and_size() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    inventory.record_usage(DATA, size_bytes=8 * MIB, written_at=100.0)
    again = LocalVolumeInventory(inventory.records_to_persist)
    again.apply(VolumeScanResult(location_id="elsewhere", found=(found("data", made_at=77.0),)))
    assert again.volumes == inventory.volumes


@pytest.mark.parametrize(
    ("size_bytes", "written_at", "is_reported"),
    [
        (101 * MIB, 1000.0, False),
        (74 * MIB, 1000.0, True),
        (126 * MIB, 1000.0, True),
        (100 * MIB, 50_000.0, False),
        (100 * MIB, 100_000.0, True),
    ],
)
def test_volume_size_and_write_time_are_reported_only_after_significant_change(
    size_bytes: int, written_at: float, *, is_reported: bool
) -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    inventory.record_usage(DATA, size_bytes=100 * MIB, written_at=1000.0)
    report = inventory.build_report(())
    inventory.record_usage(DATA, size_bytes=size_bytes, written_at=written_at)
    assert needs_report(inventory.build_report(()), report) is is_reported


def test_first_small_file_changes_reported_size_of_empty_volume() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    for size_bytes in 0, 4096:
        inventory.record_usage(DATA, size_bytes=size_bytes, written_at=1000.0)
    assert [held.size_bytes for held in inventory.volumes] == [4096]


def test_mounted_volumes_take_priority_when_volume_report_exceeds_size_limit() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing(*(f"v{number}" for number in range(VOLUMES_MAX)), "z"))
    inventory.apply(listing(engine="docker", location="run"))
    assert reported(inventory)[2] == ("docker",), "a truncated list must not be reported as complete"
    report = inventory.build_report({VolumeKey(engine="", name="z")})
    assert len(report.volumes) == VOLUMES_MAX
    assert report.volumes[0].name == "z"


def test_volume_removal_is_blocked_when_volume_is_in_use_or_was_recreated() -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    data = HeldVolume(name="data", made_at=5.0)
    assert not inventory.find_removal_blocker(data, ())
    assert not inventory.find_removal_blocker(HeldVolume(name="gone", made_at=5.0), ()), "nothing may block the removal"
    assert "mounted" in inventory.find_removal_blocker(data, {DATA})
    assert "another" in inventory.find_removal_blocker(HeldVolume(name="data", made_at=4.0), ())
    assert "cannot check" in inventory.find_removal_blocker(HeldVolume(name="data", engine="docker", made_at=5.0), ())


def test_list_of_mounted_volumes_has_only_local_volumes_with_name_templates_expanded() -> None:
    mounts = (
        Mount(type=MountType.VOLUME, source="data-{{.Task.Slot}}", target="/data", read_only=True),
        Mount(type=MountType.VOLUME, source="far", target="/far", volume_driver_options={"type": "nfs"}),
        Mount(type=MountType.VOLUME, target="/own"),
        Mount(type=MountType.VOLUME, source="{{.Nonsense}}", target="/x"),
    )
    node = NodeFacts(id=NODE, hostname="h", platform=Platform())
    spec = make_spec("docker", container=ContainerSpec(mounts=mounts))
    assert list(mounted_volumes(make_task(3), spec, node)) == [VolumeKey(engine="docker", name="data-3")]


@pytest.mark.parametrize("event", ["replaced", "removed first", "deleted first"])
def test_copy_and_its_replacement_are_superseded_until_leader_pins_them(event: str) -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data", "cache"))
    before = inventory.build_report(())
    inventory.record_pin(VolumePin(volume=DATA, is_elsewhere=True))
    assert needs_report(inventory.build_report(()), before)
    restarted = LocalVolumeInventory(inventory.records_to_persist)
    restarted.apply(listing("data", "cache"))
    assert restarted.build_report(()).superseded == (DATA,)
    if event == "removed first":
        restarted.remove(DATA)
    elif event == "deleted first":
        restarted.apply(listing("cache"))
    restarted.apply(VolumeScanResult(location_id="disk", found=(found("data", mark="2"),)))
    assert restarted.build_report(()).superseded == (DATA,)
    restarted.record_pin(VolumePin(volume=DATA, is_elsewhere=False))
    assert restarted.build_report(()).superseded == ()


def empty_listing(mark: str) -> VolumeScanResult:
    return VolumeScanResult(
        location_id="disk", found=(ScannedVolume(name="data", mark=mark, made_at=9.0, is_empty=True),)
    )


@pytest.mark.parametrize("event", ["replaced", "deleted first", "restarted"])
def test_empty_replacement_of_volume_with_data_is_absent(event: str) -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    if event == "deleted first":
        inventory.apply(listing())
    if event != "replaced":
        inventory = LocalVolumeInventory(inventory.records_to_persist)
    replacement = empty_listing("1" if event == "deleted first" else "2")
    inventory.apply(replacement)
    assert inventory.is_absent(DATA)
    inventory.allow_empty(DATA)
    inventory.apply(replacement)
    assert names(inventory.volumes) == ["data"]


@pytest.mark.parametrize(
    "scan", [empty_listing("1"), VolumeScanResult(location_id="disk", found=(found("data", mark="2"),))]
)
def test_volume_is_present_when_it_was_emptied_or_its_data_was_copied(scan: VolumeScanResult) -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    inventory.apply(scan)
    assert not inventory.is_absent(DATA)


def test_records_of_deleted_volumes_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmbus.agent.core.volume_inventory.NOTES_MAX", 2)
    inventory = LocalVolumeInventory()
    for name in ("data", "a", "b"):
        inventory.apply(listing(name))
    inventory.apply(empty_listing("2"))
    assert names(inventory.volumes) == ["data"]


@pytest.mark.parametrize("mark", ["1", "2"])
def test_empty_replacement_stays_absent_while_it_cannot_be_inspected(mark: str) -> None:
    inventory = LocalVolumeInventory()
    inventory.apply(listing("data"))
    for is_empty in (True, None, True):
        volume = ScannedVolume(name="data", mark=mark, made_at=9.0, inode=7, is_empty=is_empty)
        inventory.apply(VolumeScanResult(location_id="disk", found=(volume,)))
        assert inventory.is_absent(DATA)
