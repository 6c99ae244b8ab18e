"""The client for the cluster store in the node's raft process: writes, watches, read barriers, and a local replica."""
