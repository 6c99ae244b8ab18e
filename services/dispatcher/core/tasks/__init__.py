"""The rules for a single task: how it is created, what it waits for, and how it is stopped and replaced."""
