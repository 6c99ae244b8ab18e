"""Recovery: backs up a whole cluster to one destination, and recovers it with one kit."""
