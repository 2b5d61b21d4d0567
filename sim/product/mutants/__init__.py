"""Deliberate bugs in the product. If the checkers find each one, they would also find a real bug of that kind."""

from sim.product.mutants.catalogue import PRODUCT_MUTANTS

__all__ = ["PRODUCT_MUTANTS"]
