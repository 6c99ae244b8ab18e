"""Tests the managers that return after a new cluster was forced without them."""

from __future__ import annotations

import re

from tests.support.nodes.swarm import Swarm, run_swarmctl
from tests.support.waiting import wait_until


def test_lost_managers_stay_out_and_keep_their_stores(swarm: Swarm) -> None:
    first = swarm.start("n1")
    second, third = swarm.join("n2", role="manager"), swarm.join("n3", role="manager")
    for node in (first, second, third):
        node.kill()
    first.start("--force-new-cluster")
    first.swarmctl("node", "rm", "--force", "n3")
    third.start(wait=False)
    second.start()
    for node in (second, third):
        wait_until((node.state_dir / "raft" / "superseded").exists, f"{node.name} has recorded its removal")
    second.stop()
    second.start()

    def explain() -> str:
        return run_swarmctl("-s", first.control_socket, "why").stdout

    wait_until(lambda: "former manager" in explain(), "`why` reports the former manager")
    assert "forced without this manager" in second.swarmctl("node", "ls", code=5)
    demote, promote = re.findall(r"swarmctl (node \w+mote n2)", explain())
    first.swarmctl(*demote.split())
    first.swarmctl(*promote.split())
    wait_until(lambda: "Reachable" in first.swarmctl("node", "ls"), "n2 is a manager again")
    assert "former manager" not in explain()
    assert any((second.state_dir / "raft.old" / "log").iterdir())
