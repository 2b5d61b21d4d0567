"""Refuses Lua patterns that may backtrack for long, because nothing can interrupt a match."""

from __future__ import annotations

import math
import re
from typing import Any, Final

from quorumcache.gateway.redis.lua.values import ScriptError

_STEPS_MAX: Final = 1 << 27
#: Lua's matcher calls itself for each repetition, without a limit of its own.
_PATTERN_BYTES_MAX: Final = 1024
#: One item of a pattern. Group 1 is an item that scans the text by itself. Group 2 is the sign of a repetition.
_PATTERN_ITEM: Final = re.compile(rb"(%b..|%[0-9])|[()]|(?:\[\^?+(?:%.|.)(?:%.|[^\]%])*+\]|%.|.)([*+?-]?)", re.DOTALL)


def check(pattern: bytes, text_bytes: int, is_anchored: bool, is_plain: bool) -> list[Any]:
    """Raise ScriptError if a search for `pattern` in a text of this size may take too many steps."""
    if is_plain:
        steps = text_bytes * (1 + len(pattern) // 64)
    elif len(pattern) > _PATTERN_BYTES_MAX:
        raise ScriptError(f"a pattern has at most {_PATTERN_BYTES_MAX} bytes here")
    else:
        items = [item for item in _PATTERN_ITEM.finditer(pattern, is_anchored) if item[0] not in (b"(", b")")]
        if items and not items[-1][1]:
            items.pop()  # Nothing can fail after the last item, so its repetition never backtracks.
        choices = sum(bool(item[1]) or item[2] in (b"*", b"+", b"-") for item in items) + (not is_anchored)
        optional = sum(item[2] == b"?" for item in items)
        # In the worst case, the matcher tries every way to divide the text among the repetitions. `comb` counts these.
        steps = (len(pattern) + 1) * max(text_bytes, math.comb(text_bytes + choices, choices) << optional)
    if steps > _STEPS_MAX:
        raise ScriptError("a pattern with so many repetitions may take too long for a text of this length")
    return []
