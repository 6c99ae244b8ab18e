"""The interface through which a deployment reports its progress."""

from __future__ import annotations

from collections.abc import Callable
from typing import TextIO

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.status.progress import Progress


class DeploymentObserver:
    """Receives the build output, service progress, and results of a deployment. This base class ignores them."""

    build_log: TextIO | None = None
    """Receives the output of ``docker build``. If None, that output appears only in the error of a failed build."""

    def on_service_applied(self, service_id: str) -> None:
        """Report a service that was created, updated, or left unchanged."""

    def on_verifying(self) -> None:
        """Report that all steps have been applied."""

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        """Return a callback that receives a service's progress."""
        return lambda _: None

    def on_service_failed(self, name: str, error: SwarmError) -> None:
        """Report a service that doesn't work."""
