"""The adversary of a simulated run: Byzantine nodes (nodes.py) and Byzantine writers (writers.py).

All its processes share their keys and everything they learn (shared_knowledge.py). The adversary can:

- see every message that reaches one of its own processes
- know the true time and the configuration
- send any message to any process, but only under its own processes' names
- sign with its own keys

The adversary cannot sign with any other key, because it is only given key objects of its own. This package must not
import `Suite` or `Ledger` (base/crypto.py), which make keys; a test checks that. The adversary also cannot read,
stop or change messages between correct processes. The simulated network may still lose or delay them.
"""
