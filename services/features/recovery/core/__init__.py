"""The decisions of cluster backups and recoveries, without I/O."""
