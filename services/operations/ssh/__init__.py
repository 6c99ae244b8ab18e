"""Runs scripts on hosts over ssh, and connects a client to a cluster through the ssh logins of its managers."""
