"""Dispatcher settings."""

from __future__ import annotations

from pathlib import Path

from swarmbus.kit.lifecycle.settings import ProcessSettings


class DispatcherSettings(ProcessSettings):
    """The settings that the supervisor passes to the dispatcher."""

    pass_interval_s: float = 0.005
    """The minimum interval between runs of the control loops while transactions are in flight.

    If no transaction is in flight, the loops run immediately.
    """
    routes_interval_s: float = 0.05
    """The minimum interval between route table updates. The first update after an idle period is sent immediately."""
    propose_timeout_s: float = 10.0
    """How long to wait for the result of a proposed transaction.

    After a timeout, the dispatcher closes its current leadership term and reloads the state.
    """
    read_timeout_s: float = 5.0
    """The maximum time that a read waits for the dispatcher's replica of the store to catch up."""
    drain_s: float = 1.0
    """How long in-flight calls have to finish when the process stops."""
    volume_drivers_dir: str = ""
    """The directory of volume driver executables. Defaults to ``volume-drivers`` in the state directory."""
    listen_control_api: str = ""
    """The node's control socket, which the leader's own clients use. Defaults to ``control.sock`` in the state directory."""

    @property
    def control_socket(self) -> str:
        return self.listen_control_api or str(self.state_dir / "control.sock")

    @property
    def metrics_history_path(self) -> Path:
        return self.state_dir / "metrics" / "history"

    @property
    def volume_drivers(self) -> Path:
        return Path(self.volume_drivers_dir or self.state_dir / "volume-drivers")
