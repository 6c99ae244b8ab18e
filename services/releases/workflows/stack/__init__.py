"""A stack's options, and the versions and variables that the cluster stores for it."""
