"""Settings of the ca process."""

from __future__ import annotations

import math
from pathlib import Path

from swarmbus.kit.lifecycle.settings import ProcessSettings
from swarmbus.kit.model.states import Availability


class CaSettings(ProcessSettings):
    """The settings that the supervisor passes to the ca process."""

    issue_timeout_s: float = 5.0
    """Timeout for issuing one certificate, including the store transaction."""
    certificate_validity_max_s: float = math.inf
    """Maximum certificate lifetime, regardless of the cluster's setting."""
    availability: Availability = Availability.ACTIVE
    """Availability of the first node of a new cluster. Other nodes specify theirs when they join."""
    dns_drivers_dir: str = ""
    """Directory of DNS driver executables. If empty, ``dns-drivers`` in the state directory is used."""

    @property
    def dns_drivers_path(self) -> Path:
        return Path(self.dns_drivers_dir or self.state_dir / "dns-drivers")
