"""Start the alerts process."""

from swarmbus.features.alerts.config import PROCESS_NAME, AlertsSettings
from swarmbus.features.alerts.shell.app import AlertsApp
from swarmbus.kit.lifecycle.process import run_process

if __name__ == "__main__":
    run_process(PROCESS_NAME, AlertsSettings, AlertsApp)
