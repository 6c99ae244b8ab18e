"""Sets the number of replicas of autoscaled services from their load, and scales idle services to zero."""
