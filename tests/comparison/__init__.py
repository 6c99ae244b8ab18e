"""Runs the same stack files on a real Docker swarm and on swarmbus.

The files in ``stacks`` have the shapes of real projects, and one stand-in program plays every service. After a
deployment, an update, and a killed task, each published port must respond with the current version, each one-shot
service must have run, and exactly the desired tasks must be running. ``DIFFERENCES`` in the test lists the deliberate
exceptions. Docker Swarm gets host-mode ports and DNS round robin, because the kernel may lack IPVS.
"""
