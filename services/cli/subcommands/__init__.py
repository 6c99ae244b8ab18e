"""The swarmctl subcommands, one module per group.

Each defines ``COMMANDS``; ``swarmbus.cli.framework.command_registry`` lists them.
"""
