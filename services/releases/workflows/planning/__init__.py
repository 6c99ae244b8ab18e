"""Computes and checks the plan of a deployment, and creates the objects that its release needs."""
