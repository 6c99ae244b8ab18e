"""Identifies the stored objects of applications."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects_part import ObjectsPart, SystemSecretType

BUILD_LABEL: Final = "swarmbus.build"
"""The label of the services of cluster builds, and of their network."""
FOLLOW_KIND: Final = "swarmbus-git-follows"
FOLLOWER_LABEL: Final = "swarmbus.git-follower"
"""The label of the services, credentials, and network of the followers of branches."""
FOLLOWER_CREDENTIAL: Final = "credential"

PART = ObjectsPart(
    leader_labels=(BUILD_LABEL, FOLLOWER_LABEL),
    system_secrets=(SystemSecretType(label=FOLLOWER_LABEL, purpose="is the credential of a branch's follower"),),
    private_resource_kinds=(FOLLOW_KIND,),
)
