"""The outbox: changes that merge wait on this machine's disk for the cluster. See docs/internals/outbox.md."""
