"""Tests for the backup file: its contents round-trip, and any modification is detected."""

from __future__ import annotations

import json
import random

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem, StoredObject
from swarmbus.kit.model.ids import ClusterId, ConfigId, NetworkId, SecretId, ServiceId
from swarmbus.kit.model.objects import Object, Secret, Service
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ContainerSpec,
    FileTarget,
    NetworkAttachmentConfig,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.state.tables import TABLE_OF, encode_object
from swarmbus.operations.cluster_backup.content import assemble_backup_content
from swarmbus.operations.cluster_backup.file import decrypt_backup, encrypt_backup
from tests.support.seeds import SEED

SALT = bytes(range(16))
PASSPHRASE = "correct horse"
QUICK = 2


def a_service() -> Service:
    reference = SecretReference(secret_id=SecretId("s1"), secret_name="key", target=FileTarget(name="key"))
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1", secrets=(reference,)))
    return Service(id=ServiceId("web"), spec=ServiceSpec(annotations=Annotations(name="web"), task=task))


def a_secret() -> Secret:
    return Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"hush hush"))


def parts(*objects: Object, total: int | None = None) -> tuple[BackupItem, ...]:
    """Return a backup with one object in each part."""
    return tuple(
        BackupItem(
            version=7,
            cluster_id=ClusterId("c"),
            at=1.0,
            total=len(objects) if total is None else total,
            objects=(StoredObject(table=TABLE_OF[type(item)], object=encode_object(item)),),
        )
        for item in objects
    )


def is_rejected(content: bytes) -> bool:
    try:
        decrypt_backup(content, PASSPHRASE)
    except FailedPrecondition:
        return True
    return False


def test_backup_round_trips_through_encryption() -> None:
    whole = parts(a_secret(), a_service())
    content = encrypt_backup(whole, PASSPHRASE, SALT, cost=QUICK)
    assert decrypt_backup(content, PASSPHRASE) == whole
    assert b"hush" not in content


def test_passphrase_derivation_requires_128_mib() -> None:
    header = json.loads(encrypt_backup(parts(a_secret()), PASSPHRASE, SALT).splitlines()[0])
    assert header["cost"] * 8 * 128 >= 128 << 20


def test_wrong_passphrase_is_rejected() -> None:
    with pytest.raises(FailedPrecondition, match="passphrase is wrong"):
        decrypt_backup(encrypt_backup(parts(a_secret()), PASSPHRASE, SALT, cost=QUICK), "wrong horse")


def test_backup_modified_at_any_offset_is_rejected() -> None:
    content = encrypt_backup(parts(a_secret(), a_service()), PASSPHRASE, SALT, cost=QUICK)
    seed = SEED
    offsets = random.Random(seed).sample(range(len(content)), 40)
    for offset in offsets:
        changed = content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :]
        assert is_rejected(changed), f"seed {seed}: a change at offset {offset} was not detected"


def test_truncated_backup_is_rejected_even_at_part_boundary() -> None:
    whole = parts(a_secret(), a_service())
    content = encrypt_backup(whole, PASSPHRASE, SALT, cost=QUICK)
    header = content.index(b"\n") + 1
    first = header + 4 + int.from_bytes(content[header : header + 4])
    for cut in (0, 10, header, header + 2, first, first + 3, len(content) - 1):
        assert is_rejected(content[:cut]), f"a truncation by {len(content) - cut} bytes was not detected"


def test_reordered_backup_parts_are_rejected() -> None:
    content = encrypt_backup(parts(a_secret(), a_secret(), a_service()), PASSPHRASE, SALT, cost=QUICK)
    header = content.index(b"\n") + 1
    size = 4 + int.from_bytes(content[header : header + 4])
    swapped = content[:header] + content[header + size : header + 2 * size] + content[header : header + size]
    with pytest.raises(FailedPrecondition):
        decrypt_backup(swapped + content[header + 2 * size :], PASSPHRASE)


@pytest.mark.parametrize("content", [b"", b"hello", b"{}\n", b'{"format": "tar"}\n', b"\xff\xfe\n" * 100])
def test_file_in_other_format_is_rejected(content: bytes) -> None:
    with pytest.raises(FailedPrecondition, match="not a cluster backup"):
        decrypt_backup(content, PASSPHRASE)


def test_backup_header_with_excessive_key_derivation_cost_is_rejected() -> None:
    content = encrypt_backup(parts(a_secret()), PASSPHRASE, SALT, cost=QUICK).replace(
        f'"cost": {QUICK}'.encode(), b'"cost": 1073741824'
    )
    with pytest.raises(FailedPrecondition, match="header was modified"):
        decrypt_backup(content, PASSPHRASE)


def test_backup_summary_counts_objects_by_type() -> None:
    content = assemble_backup_content(parts(a_secret(), a_service()))
    assert content.object_counts_by_type == {"secret": 1, "service": 1}
    assert content.version == 7


def test_backup_missing_service_dependency_is_rejected() -> None:
    service = a_service()
    container = replace(
        service.spec.task.container, configs=(ConfigReference(config_id=ConfigId("c"), config_name="c"),)
    )
    task = replace(service.spec.task, container=container, networks=(NetworkAttachmentConfig(target=NetworkId("n")),))
    with pytest.raises(FailedPrecondition, match=r"config c of .* network n of .* secret key of service web"):
        assemble_backup_content(parts(replace(service, spec=replace(service.spec, task=task))))


def test_backup_with_missing_objects_is_rejected() -> None:
    with pytest.raises(FailedPrecondition, match="1 of 2"):
        assemble_backup_content(parts(a_secret(), total=2))
