"""The ``swarmctl dashboard`` commands."""
