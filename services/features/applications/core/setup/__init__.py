"""Decides what an application lacks before it is deployed, and describes that."""
