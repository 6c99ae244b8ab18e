"""Deploys Git commits, for a push and for a followed branch."""
