"""The decisions of a release, as state machines that perform no I/O. ``rollout.py`` runs their actions."""
