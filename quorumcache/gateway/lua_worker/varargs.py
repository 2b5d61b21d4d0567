"""Rewrites scripts so that they cannot reach CVE-2014-5461, which Redis has patched in its Lua and lupa has not.

If a function has `...` and gets fewer arguments than it has names, Lua 5.1.5 writes the missing ones beyond the room
that it has made on its stack. So such a function gets a wrapper that always passes enough arguments:

    function(a, b, c, d, ...) BODY end
    function(...) return (function(a, b, c, d, ...) BODY end)(pad(4, ...)) end
"""

import re
from hashlib import sha256
from typing import Final

#: Lua's stack has spare slots. They hold this many missing arguments, and the call of a metamethod above those.
_NAMES_MAX: Final = 3
#: Comments and strings are tokens too, so that the words in them do not count.
_TOKEN: Final = re.compile(
    rb"""(?:--)?\[(=*)\[.*?\]\1\] | --[^\r\n]* | "(?:\\.|[^"\\])*+" | '(?:\\.|[^'\\])*+' | \w+ | \.\.\. | [():,]""",
    re.DOTALL | re.VERBOSE,
)


def padded(source: bytes) -> bytes | None:
    """Return a chunk that takes `pad`, and returns the script with its wrappers. Return None if it needs none.

    `source` must be valid Lua. All lines keep their numbers.
    """
    if b"..." not in source:
        return None
    pad = b"pad" + sha256(source).hexdigest().encode()  # The script cannot contain this name, and so cannot hide it.
    inserts: list[tuple[int, bytes]] = []
    #: For each open block, the text that has to follow its `end`.
    blocks: list[bytes] = []
    tokens = _TOKEN.finditer(source)
    for token in tokens:
        if token[0] == b"function":
            head: list[re.Match[bytes]] = []
            while not head or head[-1][0] != b")":
                head.append(next(tokens))
            words = [each[0] for each in head]
            count = words.count(b",")
            if b"..." in words and count + (b":" in words) > _NAMES_MAX:
                inserts.append((head[words.index(b"(")].start(), b"(...) return (function"))
                blocks.append(b")(%b(%d, ...)) end" % (pad, count))
            else:
                blocks.append(b"")
        elif token[0] in (b"do", b"if"):
            blocks.append(b"")
        elif token[0] == b"end" and (closing := blocks.pop()):
            inserts.append((token.end(), closing))
    if not inserts:
        return None
    pieces: list[bytes] = []
    done = 0
    for place, text in inserts:
        pieces += (source[done:place], text)
        done = place
    return b"local %b = ... return function(...) %b\nend" % (pad, b"".join([*pieces, source[done:]]))
