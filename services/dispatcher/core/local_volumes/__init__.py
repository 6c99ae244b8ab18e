"""The rules for data that is stored on one node: local volumes and bind mounts. Start with ``affinity.py``."""
