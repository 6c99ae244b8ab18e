"""Cluster backup files: their encryption, decryption, and content."""
