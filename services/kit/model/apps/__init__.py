"""The record of an application, and the specs that are derived from it."""
