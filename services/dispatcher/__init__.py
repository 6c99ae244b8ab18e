"""The dispatcher: the manager process that schedules tasks and reconciles the cluster with its desired state.

It is active on the Raft leader, and on standby on the other managers.
"""
