"""Reads the options of a command from left to right."""

from collections import deque

from quorumcache.redis_store.errors import SYNTAX, ErrorReply


class Words(deque[bytes]):
    """The arguments that have not been read yet."""

    def accept(self, option: bytes, values: int = 0) -> bool:
        """Skip the next word if it is `option`, in any case, and at least `values` words follow. Return whether so."""
        is_next = len(self) > values and self[0].upper() == option
        if is_next:
            self.popleft()
        return is_next

    def take(self) -> bytes:
        """Return the next word, which has to exist."""
        if not self:
            raise ErrorReply(SYNTAX)
        return self.popleft()

    def end(self) -> None:
        """Raise a syntax error if any word is left."""
        if self:
            raise ErrorReply(SYNTAX)
