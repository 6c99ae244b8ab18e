"""Tests conversion of cluster volumes to and from Docker's JSON."""

from __future__ import annotations

import pytest

from swarmbus.kit.errors import InvalidArgument, Unimplemented
from swarmbus.kit.model.ids import NodeId, SecretId, VolumeId
from swarmbus.kit.model.objects import Meta, Volume
from swarmbus.kit.model.specs import Annotations, DriverConfig
from swarmbus.kit.model.storage.volumes import (
    AccessMode,
    AccessScope,
    AccessSharing,
    CapacityRange,
    Publication,
    PublicationState,
    Topology,
    TopologyRequirement,
    VolumeAvailability,
    VolumeInfo,
    VolumeSecret,
    VolumeSpec,
)
from swarmbus.web.core.volumes import parse_volume_availability, parse_volume_spec, volume_to_json

SPEC = VolumeSpec(
    annotations=Annotations(name="data", labels={"a": "b"}),
    group="fast",
    driver=DriverConfig(name="nfs", options={"size": "1"}),
    access_mode=AccessMode(
        scope=AccessScope.MULTI_NODE, sharing=AccessSharing.ALL, fs_type="ext4", mount_flags=("noatime",)
    ),
    secrets=(VolumeSecret(key="password", secret_id=SecretId("s1")),),
    accessibility=TopologyRequirement(requisite=(Topology(segments={"zone": "a"}),)),
    capacity=CapacityRange(required_bytes=1 << 30),
    availability=VolumeAvailability.PAUSE,
)


def test_cluster_volume_round_trips_through_docker_json() -> None:
    document = volume_to_json(Volume(id=VolumeId("v"), meta=Meta(version=7), spec=SPEC))
    request = {
        "Name": document["Name"],
        "Driver": document["Driver"],
        "DriverOpts": document["Options"],
        "Labels": document["Labels"],
        "ClusterVolumeSpec": document["ClusterVolume"]["Spec"],
    }
    assert parse_volume_spec(request) == SPEC
    assert parse_volume_availability({"Spec": document["ClusterVolume"]["Spec"]}) is VolumeAvailability.PAUSE
    with pytest.raises(InvalidArgument, match="Spec: must be dict"):
        parse_volume_availability({"Spec": "pause"})


def test_cluster_volume_includes_publish_status() -> None:
    used = Publication(node_id=NodeId("n1"), state=PublicationState.PENDING_UNPUBLISH)
    info = VolumeInfo(volume_id="vol-1", capacity_bytes=5)
    document = volume_to_json(Volume(id=VolumeId("v"), spec=SPEC, info=info, publications=(used,)))["ClusterVolume"]
    assert (document["Info"]["VolumeID"], document["Info"]["CapacityBytes"]) == ("vol-1", 5)
    assert [(each["NodeID"], each["State"]) for each in document["PublishStatus"]] == [
        ("n1", "pending-controller-unpublish")
    ]


def test_local_volume_request_and_invalid_cluster_volume_spec_are_rejected() -> None:
    with pytest.raises(Unimplemented, match="engine creates a local volume"):
        parse_volume_spec({"Name": "x", "Driver": "local"})
    with pytest.raises(InvalidArgument, match="Scope"):
        parse_volume_spec({"Name": "x", "Driver": "d", "ClusterVolumeSpec": {"AccessMode": {"Scope": "everywhere"}}})
