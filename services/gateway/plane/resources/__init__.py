"""Resources that all connections of a worker share, each with its own limit."""
