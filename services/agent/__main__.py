"""Start the agent process."""

from functools import partial
from importlib import import_module

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.drivers import BUILT_IN
from swarmbus.agent.shell.app import AgentApp
from swarmbus.kit.lifecycle.process import run_process
from swarmbus.kit.runtime.heap import share_heap_between_threads

# Import the drivers before the event loop starts, so that loading them doesn't delay it.
for driver_path in BUILT_IN.values():
    import_module(driver_path.partition(":")[0])

if __name__ == "__main__":
    share_heap_between_threads()
    run_process("agent", AgentSettings, partial(AgentApp, use_firewall=True))
