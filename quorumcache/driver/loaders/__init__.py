"""The state that all loaders of one connection share, and their leases. client/loaders/ runs them."""
