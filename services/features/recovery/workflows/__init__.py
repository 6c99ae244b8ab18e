"""The workflows that enable cluster backups and recover a cluster."""
