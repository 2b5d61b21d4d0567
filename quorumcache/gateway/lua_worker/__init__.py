"""The process that runs Lua scripts for a Redis gateway. It has no key, and knows nothing of the cluster.

Start reading at main.py. The gateway's side is in gateway/redis/lua/, and imports only messages.py from here.
"""
