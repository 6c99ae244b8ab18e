"""Settings of the raft process."""

from __future__ import annotations

from swarmbus.kit.bus.ports import HostPort, derive_node_ports
from swarmbus.kit.lifecycle.settings import Positive, PositiveInt, ProcessSettings


class RaftSettings(ProcessSettings):
    """The settings that the supervisor passes to the raft process."""

    listen_remote_api: str = "127.0.0.1:4242"
    """``host:port`` of the node's remote API. The Raft port is that port plus 2."""
    heartbeat_interval_s: Positive = 0.06
    """The interval between leader heartbeats."""
    election_timeout_s: Positive = 0.25
    """How long a member waits without contact from the leader before it starts an election. The actual timeout is
    random, between this value and twice this value.

    On a host with scheduling delays, the timeout grows to at most four times this value, and shrinks again when the
    load drops.
    """
    quorum_timeout_s: Positive = 1.0
    """A leader that can't reach a quorum for this long steps down, but never before the longest election timeout."""
    dispatcher_silence_s: Positive = 5.0
    """A leader whose own dispatcher is unresponsive for this long transfers leadership."""
    force_new_cluster: bool = False
    """Make this member the only one, and keep its log.

    Applied only once, until the process is started without this setting.
    """
    snapshot_log_bytes: PositiveInt = 64 << 20
    """The log size that triggers a snapshot, even before the cluster's snapshot interval is reached."""
    join_timeout_s: Positive = 20.0
    """The maximum time for a joining member to catch up before it must retry."""

    @property
    def listen_address(self) -> HostPort:
        return derive_node_ports(self.listen_remote_api).raft

    @property
    def effective_heartbeat_interval_s(self) -> float:
        """The heartbeat interval, capped because pysyncobj requires three heartbeats per election timeout."""
        return min(self.heartbeat_interval_s, self.election_timeout_s / 3.1)
