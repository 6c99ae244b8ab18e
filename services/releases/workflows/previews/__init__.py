"""Preview environments, and the expiry of stacks."""
