"""Tracks published ports and open connections, and connects clients to backend tasks."""
