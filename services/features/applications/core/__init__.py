"""The decisions about applications, and the text of their hints. Does no I/O."""
