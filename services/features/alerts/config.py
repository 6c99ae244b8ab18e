"""Settings of the alerts process."""

from typing import Final

from swarmbus.kit.lifecycle.settings import ProcessSettings

PROCESS_NAME: Final = "alerts"
"""The name of the process and of its socket."""


class AlertsSettings(ProcessSettings):
    """Settings of the alerts process. Alerts and email are configured in the cluster store."""

    https_proxy: str = ""
    """The supervisor's ``HTTPS_PROXY`` variable. The next two settings are also copies of its variables."""
    http_proxy: str = ""
    no_proxy: str = ""
