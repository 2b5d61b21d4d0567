"""The agent: one client for all worker processes of a host. `driver/worker/` is the other side of its socket."""
