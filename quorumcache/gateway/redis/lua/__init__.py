"""Keeps Lua scripts, and runs them in a worker process (gateway/lua_worker/)."""
