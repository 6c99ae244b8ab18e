"""The stack files that ``swarmctl db recipe`` prints. ``APP`` stands for the name of the application."""
