"""Judges whether a service has converged, for clients that wait and for the leader. Does no I/O."""
