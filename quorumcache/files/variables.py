"""Reads environment variables as `.env` files leave them: `docker run --env-file` keeps quotes, a final CR and `~`."""

import os
from typing import Final

#: The variables for a client's options that are not set. The command line reads them too, except the agent's.
VARIABLES: Final = {option: f"QUORUMCACHE_{option.upper()}" for option in ("cluster", "key", "data_keys", "agent")}
VERIFY_VARIABLE: Final = "QUORUMCACHE_VERIFY"


def unquoted(text: str) -> str:
    """Return `text` without the spaces, line ends and pair of quotes around it."""
    text = text.strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def variable(name: str) -> str:
    """Return the value of an environment variable that holds a path or a word, or "" if it is not set."""
    text = os.environ.get(name, "")
    plain = os.path.expanduser(unquoted(text))
    return text if plain != text and os.path.lexists(text) else plain
