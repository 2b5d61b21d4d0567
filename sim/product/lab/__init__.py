"""A simulated cluster that a person controls from a notebook."""
