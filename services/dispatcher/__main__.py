"""Start the dispatcher process."""

from functools import partial

from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.shell.app import DispatcherApp
from swarmbus.kit.lifecycle.process import run_process
from swarmbus.kit.runtime import interpreter

if __name__ == "__main__":
    interpreter.reduce_gc_frequency(interpreter.PLANNER)
    run_process("dispatcher", DispatcherSettings, partial(DispatcherApp, monitors_failures=True, saves_history=True))
