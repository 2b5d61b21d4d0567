"""The checkers, which decide from the recorded calls of a run whether the product has kept its promises."""
