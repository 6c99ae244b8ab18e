"""Builds Dockerfiles on the cluster, with buildah."""
