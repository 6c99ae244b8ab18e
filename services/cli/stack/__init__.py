"""Computes and reports what deploying a stack or application changes. ``swarmbus.spec.stack`` reads the files."""
