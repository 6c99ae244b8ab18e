"""Stored operations: declares their kinds, submits them to the leader, and follows them."""
