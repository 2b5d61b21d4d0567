"""A mirror keeps the keys with a prefix in this process's memory, and follows their changes."""
