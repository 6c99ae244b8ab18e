"""The migrations that wait for reports from nodes, and so can't be steps of ``swarmbus.migrations``."""
