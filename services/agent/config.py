"""Agent settings, read from the ``SWARMBUS_…`` environment variables that the supervisor sets."""

from __future__ import annotations

from pathlib import Path

from swarmbus.kit.lifecycle.settings import ProcessSettings


class AgentSettings(ProcessSettings, frozen=True, kw_only=True):
    """The agent's settings."""

    hostname: str = ""
    """The node's display name. If empty, the host's name is used."""
    drivers: tuple[str, ...] = ()
    """Drivers to load, as a JSON list.

    If empty, all drivers are loaded. A driver whose engine is missing is still loaded, and is reported as unavailable.
    """
    docker_socket: str = "/var/run/docker.sock"
    """Path of the Docker Engine socket."""
    allow_unsandboxed: bool = False
    """Whether a root node that can't create sandboxes runs native processes anyway. They can read other volumes."""
    generic_resources: tuple[str, ...] = ()
    """Generic resources, as a JSON list of ``KIND=AMOUNT`` or ``KIND=name`` entries; for example
    ``["GPU=gpu0", "GPU=gpu1", "SSD=2"]``.
    """
    resource_devices: tuple[str, ...] = ()
    """Devices that belong to generic resources, as a JSON list of ``KIND/name=DEVICE`` or ``KIND=DEVICE`` entries."""
    nano_cpus: int = 0
    """CPU capacity to advertise. If 0, all of the host's CPUs are advertised."""
    memory_bytes: int = 0
    """Memory to advertise. If 0, all of the host's memory is advertised."""
    volume_drivers_dir: str = ""
    """Directory of volume driver executables. If empty, ``volume-drivers`` in the state directory is used."""
    secret_drivers_dir: str = ""
    """Directory of secret driver executables. If empty, ``secret-drivers`` in the state directory is used."""
    task_log_age_s: float = 7 * 24 * 3600.0
    """How long the log lines of removed tasks are retained."""
    task_log_size_bytes: int = 1 << 30
    """The disk space for the logs of removed tasks."""
    describe_interval_s: float = 20.0
    """How often the agent checks the node's description for changes to report."""

    @property
    def blocked_drivers_file(self) -> Path:
        """File with the names of drivers not to load, one per line.

        It is reread whenever the node's description is refreshed.
        """
        return self.state_dir / "blocked-drivers"

    @property
    def volume_drivers(self) -> Path:
        """Directory of volume driver executables."""
        return Path(self.volume_drivers_dir or self.state_dir / "volume-drivers")

    @property
    def secret_drivers_path(self) -> Path:
        """Directory of secret driver executables."""
        return Path(self.secret_drivers_dir or self.state_dir / "secret-drivers")
