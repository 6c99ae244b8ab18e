"""The stand-in for secret and config data when a deployment is checked or simulated without that data."""

PLACEHOLDER_DATA = b"-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\n"
"""The checks for certificates and htpasswd files skip this data. The client checks the real data instead."""
