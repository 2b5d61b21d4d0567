"""Reads the libraries of FUNCTION LOAD."""

from quorumcache.errors import QuorumCacheError
from quorumcache.ops.transfer.server import Server, ServerRefusal, is_unknown, pairs_in


async def libraries_of(server: Server) -> dict[bytes, bytes]:
    """Return the code of each library by its name."""
    (reply,) = await server.ask(0, [("FUNCTION", "LIST", "WITHCODE")])
    if is_unknown(reply):
        return {}
    if isinstance(reply, ServerRefusal):
        raise QuorumCacheError(
            f"{server.name} does not list its functions: {reply}. To copy only keys, add --no-functions"
        )
    return {each[b"library_name"]: each[b"library_code"] for each in (dict(pairs_in(words)) for words in reply)}
