"""Helper programs that swarmbus runs as cluster tasks: the image registry, volume backups, and volume migration."""
