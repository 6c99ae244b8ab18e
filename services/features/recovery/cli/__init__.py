"""The commands for cluster backups and recoveries."""
