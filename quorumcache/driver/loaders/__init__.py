"""The state that all loaders of one connection share. client/loaders/ runs them."""
