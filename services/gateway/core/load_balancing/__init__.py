"""Maps connections on published ports to backend tasks, and counts the traffic."""
