"""Simulates the whole product: clients, gateways and their background jobs (docs/simulator-product.md).

Call `sim.product.runner.run_seed`, or run `python -m sim.product`.
"""
