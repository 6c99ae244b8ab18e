"""``backup enable`` never replaces a key that is in use, and accepts only a destination outside the cluster."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.recovery.kit_file import Kit
from swarmbus.features.recovery.records import Mode, Settings
from swarmbus.features.recovery.workflows.enable import _choose_key, _merge_secrets, _parse_destination
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument

KIT = Kit(to="s3://host/old", master_key="key")
KNOWN = Settings(mode=Mode.ENABLED, to=KIT.to, cluster_id="a", key_id=KIT.key_id, secrets={"ID": "id", "KEY": "key"})


def test_key_stays_while_backups_are_enabled() -> None:
    assert _choose_key(KNOWN, "key", None, "s3://host/new") == _choose_key(KNOWN, "", KIT, KIT.to) == "key"
    with pytest.raises(FailedPrecondition, match="existing kit"):
        _choose_key(KNOWN, "other", replace(KIT, master_key="other"), KIT.to)
    assert len(_choose_key(replace(KNOWN, mode=Mode.DISABLED), "", None, KIT.to)) > 40


def test_new_cluster_adopts_kit_only_for_its_destination() -> None:
    assert _choose_key(None, "", KIT, KIT.to) == "key"
    assert _choose_key(None, "key", KIT, "s3://host/new") != "key"


def test_credentials_are_merged_only_for_same_destination() -> None:
    assert _merge_secrets(KNOWN, KIT.to, {"KEY": "new"}) == {"ID": "id", "KEY": "new"}
    assert _merge_secrets(KNOWN, KIT.to, {"KEY": ""}) == {"ID": "id"}
    assert _merge_secrets(KNOWN, "sftp://nas/backups", {"SSH_KEY": "ssh"}) == {"SSH_KEY": "ssh"}


@pytest.mark.parametrize(
    "text", ["", "n1:/srv", "/srv", "s3://host//", "s3://host/{{.Node.ID}}", "s3://id:hunter2@host/a"]
)
def test_unusable_destination_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument, match="DESTINATION") as caught:
        _parse_destination(text)
    assert "hunter2" not in str(caught.value)
