"""A client that takes no node's word for a value: `verify=True` (§4, verified reads)."""
