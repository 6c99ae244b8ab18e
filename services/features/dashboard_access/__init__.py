"""Dashboard access: opens the dashboard on your computer, or publishes it for a team."""
