"""Simulates the whole product: clients, gateways and their background jobs (docs/internals/simulator-product.md).

Call `sim.product.runner.run_seed`, or run `python -m sim.product`.
"""

from quorumcache.moved import install
from sim.product.moved import MOVED

install(__name__, MOVED)
