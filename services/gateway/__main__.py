"""Start the gateway."""

from swarmbus.gateway.config import GatewaySettings
from swarmbus.gateway.shell.app import GatewayApp
from swarmbus.kit.lifecycle.process import run_process
from swarmbus.kit.runtime import interpreter

if __name__ == "__main__":
    interpreter.reduce_gc_frequency(interpreter.GATEWAY)
    run_process("gateway", GatewaySettings, GatewayApp, is_public=True)
