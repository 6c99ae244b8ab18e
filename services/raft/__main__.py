"""Entry point of the raft process."""

from swarmbus.kit.lifecycle.process import run_process
from swarmbus.kit.runtime import interpreter
from swarmbus.raft.config import RaftSettings
from swarmbus.raft.core.schema_compatibility import collect_supported_schema_names
from swarmbus.raft.shell.app import RaftApp

if __name__ == "__main__":
    collect_supported_schema_names()  # Compute and cache the store schema now, while the node is still waiting for its identity.
    interpreter.shorten_thread_switch_interval()
    interpreter.reduce_gc_frequency(interpreter.STORE)
    run_process("raft", RaftSettings, RaftApp, is_public=True)
