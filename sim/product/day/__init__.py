"""An ordinary day: programs of all shapes use a healthy cluster, and no checker makes an exception."""
