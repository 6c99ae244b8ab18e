"""The programs that store the cluster state and images, in the task of the state store."""
