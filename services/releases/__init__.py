"""Plans, applies, verifies, and rolls back deployments. See README.md."""
