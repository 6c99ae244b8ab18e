"""Runner settings."""

from swarmbus.kit.lifecycle.settings import ProcessSettings


class RunnerSettings(ProcessSettings):
    listen_control_api: str = ""
    """The node's control socket, which jobs use. Defaults to ``control.sock`` in the state directory."""

    @property
    def control_socket(self) -> str:
        return self.listen_control_api or str(self.state_dir / "control.sock")
