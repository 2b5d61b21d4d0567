"""For our own tests: seeds that try the whole product, with its clients, gateways and background jobs.

See docs/internals/simulator-product.md. Call `sim.product.runner.run_seed`, or run `python -m sim.product`.
"""
