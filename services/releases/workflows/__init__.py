"""Plans, starts, and runs releases through the client."""
