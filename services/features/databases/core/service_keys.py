"""The keys of the values that a database's server service stores.

An operator can write the definition and the origin, so read them with ``definitions.py``, which checks them against the
service's spec.
"""

from __future__ import annotations

from typing import Final

from msgspec.json import Decoder

from swarmbus.features.databases import records
from swarmbus.kit.model.typed_data.keys import ServiceKey

DEFINITION: Final = ServiceKey(records.DEFINITION_LABEL, Decoder(records.Database))
ORIGIN: Final[ServiceKey[records.Origin]] = ServiceKey(records.ORIGIN_LABEL, Decoder(records.Origin))
REMOTE_BACKUP: Final = ServiceKey(records.REMOTE_BACKUP_LABEL, Decoder(records.RemoteBackup))
CONFIGURATION: Final = ServiceKey(records.CONFIGURATION_LABEL, Decoder(records.Configuration))
