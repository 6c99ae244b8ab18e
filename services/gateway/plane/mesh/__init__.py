"""Reaches tasks on other nodes, through their gateways or the overlay tunnel."""
