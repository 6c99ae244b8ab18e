"""The stored records of releases and builds, and what every process reads from them."""
