"""Runs build tasks, which must never take resources from the other tasks of their node."""
