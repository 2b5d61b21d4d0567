"""Restores a configuration that travelled as the text of a mail: quoted, wrapped, and between greetings.

No setting may be dropped silently. So the repair gives up if any other text looks like a setting.
"""

import re
from typing import Final

from quorumcache.core.config.files import COMMENTS, HEADER

_STRING: Final = r'"(?:[^"\\]|\\.)*+"'
_VALUE: Final = rf"{_STRING}|\w++|\[(?:{_STRING}|[\s,])*+\]"
_STATEMENT: Final = re.compile(
    rf"(?:\s|#.*+)*+(\[\[\w++\]\]|(\w++)\s*+=\s*+({_VALUE}))[ \t]*+(?:#.*+)?$", re.MULTILINE | re.ASCII
)
_TOML_START: Final = r"""\[\[|\[\w++\]$|(?:[\w.-]++|"[^"\n]*+"|'[^'\n]*+')++[ \t]*+="""
_WITHOUT_EQUALS_SIGN: Final = r'[a-z_]++[: \t]++(?:["\[]|(?:\d++|true|false)$)'
_LIKE_A_SETTING: Final = re.compile(f"^(?:{_TOML_START}|{_WITHOUT_EQUALS_SIGN})", re.MULTILINE)


def out_of_mail(mail: str) -> str | None:
    """Return the TOML text that `mail` contains, or None if that is not certain."""
    unquoted = "\n".join(line.lstrip("> \t").rstrip(" \t") for line in mail.split("\n"))
    before, *texts = re.split(_wrapped(HEADER), unquoted)
    if len(texts) != 1:
        return None
    text = re.sub("|".join(_wrapped(f"# {comment}") for comment in COMMENTS.values()), "", texts[0])
    lines = []
    end = 0
    while found := _STATEMENT.match(text, end):
        statement, name, value = found.groups()
        if name == "prefix" and "\n" in value:
            return None  # Only prefixes may have spaces, and the line break may stand for some.
        lines.append(statement.replace("\n", ""))
        end = found.end()
    after = text[end:]
    is_set_apart = not after.strip() or after.startswith(("\n\n", "\n--"))
    return "\n".join(lines) if is_set_apart and not _LIKE_A_SETTING.search(f"{before}\n{after}") else None


def without_layout(mail: str) -> str:
    """Return `mail` without the characters that mail programs add when they wrap or quote lines."""
    return re.sub(r"[\s>]+", "", mail)


def _wrapped(text: str) -> str:
    """Return a pattern for `text` with line breaks at any place."""
    return r"\s*".join(map(re.escape, "".join(text.split())))
