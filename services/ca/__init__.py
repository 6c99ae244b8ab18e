"""The certificate authority (ca) process, which is the only swarmbus process that signs certificates.

See README.md.
"""
