"""The subcommands of ``swarmctl app``. ``group.py`` lists them."""
