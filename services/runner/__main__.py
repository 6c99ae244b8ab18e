"""Start the runner process."""

from swarmbus.kit.lifecycle.process import run_process
from swarmbus.runner.config import RunnerSettings
from swarmbus.runner.shell.app import RunnerApp

if __name__ == "__main__":
    run_process("runner", RunnerSettings, RunnerApp)
