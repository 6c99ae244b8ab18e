"""The HTTP/1 and HTTP/2 protocols, and the policies that routes apply to requests."""
