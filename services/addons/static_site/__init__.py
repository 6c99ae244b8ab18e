"""The web server for static sites, which ``swarmctl serve`` runs."""
