"""The HTTP proxy: performs the I/O that ``core/http`` decides on."""
