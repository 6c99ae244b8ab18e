"""The leader's decisions about releases: admission, history, and what a rollback needs."""
