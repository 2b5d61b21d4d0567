"""Carries messages between processes: sessions over WebSockets, flow control, TLS, and the HTTP server.

This package does not know quorums, stamps or certificates. A contract in pyproject.toml says which other packages
must not import aiohttp.
"""
