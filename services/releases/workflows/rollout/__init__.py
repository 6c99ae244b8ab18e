"""Runs releases. The leader imports this package, so it must not import the parser or the planner."""
