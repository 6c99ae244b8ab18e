"""The steps that publish and unpublish the dashboard."""
