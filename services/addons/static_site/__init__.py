"""The web server for static sites, which ``swarmctl static`` runs."""
