"""Builds Node.js applications and front ends, and bundles Node.js with those that need it at run time."""
