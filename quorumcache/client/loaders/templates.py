"""Fills the template of a key or a tag, such as "user:{user_id}", with the arguments of a call."""

import enum
import re
import string
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time
from numbers import Integral
from typing import Any, Final
from uuid import UUID

from quorumcache.client.loaders.argument_text import ArgumentText
from quorumcache.client.loaders.description import ADDRESS, hash_of
from quorumcache.errors import Misuse

HASH_PATTERN: Final = "[0-9a-f]{32}"
#: The text of these types has a fixed form, so a separator inside it is not ambiguous.
_FIXED_FORM: Final = (date, time, UUID)
_FORMATTER: Final = string.Formatter()


class Template:
    """A key or a tag of the function `name`. Raises Misuse if it names anything but `parameters`."""

    def __init__(self, text: str, name: str, parameters: Sequence[str], noun: str = "key") -> None:
        self._text = text
        self._name = name
        self._literals = [""]
        #: Each field with its conversion and format, such as "!r" or ":>4".
        self.fields: list[tuple[str, str]] = []
        for literal, field, spec, conversion in _FORMATTER.parse(text):
            self._literals[-1] += literal
            if field is None:
                continue
            if parameter_in(field) not in parameters:
                raise Misuse(f"the {noun} {text!r} of {name} names {field!r}, which is no parameter of it")
            self.fields.append((field, (f"!{conversion}" if conversion else "") + (f":{spec}" if spec else "")))
            self._literals.append("")

    def tag_of(self, arguments: Mapping[str, Any]) -> str:
        """Return the same text as an f-string. Raises Misuse for a value that another program may spell otherwise."""
        for field, _ in self.fields:
            value = _FORMATTER.get_field(field, (), arguments)[0]
            is_simple = isinstance(value, str | Integral | UUID | date | None)
            if not is_simple or isinstance(value, bool | datetime | enum.Enum):
                raise Misuse(
                    f"the tag {self._text!r} of {self._name} takes text, an integer, a UUID, a date or None, but "
                    f"{field} is a {type(value).__name__}: name one of its attributes, or give a function for the tags"
                )
        return self._text.format_map(arguments)

    def key_of(self, arguments: Mapping[str, Any]) -> tuple[str, list[Any]]:
        """Return the template with the arguments filled in, and the details for the label. Raises Misuse.

        The key gets a hash if other arguments could give the same text. For example, "{tenant}:{name}" gives "a:b:c"
        both for ("a:b", "c") and for ("a", "b:c"). Two arrays can have the same text, too.
        """
        key = self._literals[0]
        texts = []
        shapes = []
        hashes = []
        details = []
        for (field, how), literal in zip(self.fields, self._literals[1:], strict=True):
            value = arguments[field] if field in arguments else _FORMATTER.get_field(field, (), arguments)[0]
            part = self._text_of(field, how, value, arguments)
            key += part.text + literal
            texts.append(part.text)
            shapes.append("\0" if isinstance(value, _FIXED_FORM) else part.text)
            hashes += part.hashes
            if part.details:
                details.append([len(texts), part.details])
        if hashes:
            return f"{key}#{hash_of([texts, hashes])}", details
        is_clear = len(texts) < 2 or _splits_one_way(shapes, self._literals[1:-1])
        return key if is_clear else f"{key}#{hash_of(texts)}", details

    def _text_of(self, field: str, how: str, value: Any, arguments: Mapping[str, Any]) -> ArgumentText:
        if how:
            text = f"{{{field}{how}}}".format(**arguments)
        elif isinstance(value, (set, frozenset)):
            text = "{" + ", ".join(sorted(map(repr, value))) + "}"  # The order differs between processes.
        else:
            text = format(value)
        if not isinstance(value, str) and ADDRESS.search(text):
            raise Misuse(
                f"the key {self._text!r} of {self._name} would hold a memory address, {text[:80]!r}, which differs "
                f"in each process: use a stable attribute, such as {{{field}.id}}"
            )
        try:
            return ArgumentText(value, text, how)
        except TypeError as error:
            raise Misuse(
                f"the key {self._text!r} of {self._name} cannot tell one {field} from another ({error}): name an "
                f"attribute that identifies it, such as {{{field}.id}}, or give a key function"
            ) from None

    def all_keys(self) -> tuple[str, bytes]:
        """See `FunctionKeys.all_keys`."""
        if not self._literals[0]:
            raise Misuse(
                f"the keys {self._text!r} of {self._name} begin with an argument, so keys of others may look the same: "
                'let them begin with a name, as "user:{user_id}"'
            )
        return self._literals[0], self._pattern(b".*")

    @property
    def infix(self) -> bytes:
        """The longest text that each key has after its first argument."""
        return max((literal.encode() for literal in self._literals[1:]), key=len, default=b"")

    def has_simple_fields(self, key: bytes) -> bool:
        """Return whether `key` fits the template, and no argument in it has a colon or another of its separators."""
        before_fields = (literal[-1:] for literal in self._literals[:-1])
        separators = ":" + "".join(each for each in before_fields if each in string.punctuation)
        return re.fullmatch(self._pattern(b"[^%b]*" % re.escape(separators.encode())), key) is not None

    def _pattern(self, field: bytes) -> bytes:
        return field.join(re.escape(literal.encode()) for literal in self._literals) + f"(#{HASH_PATTERN})?".encode()


def parameter_in(field: str) -> str:
    """Return the parameter that a field of a template names."""
    return re.split(r"[.[]", field)[0]


def _splits_one_way(texts: Sequence[str], separators: Sequence[str]) -> bool:
    """Return whether `texts`, joined with `separators`, can be split again in only one way."""
    joined = "".join(part for pair in zip(texts, [*separators, ""], strict=True) for part in pair)
    first = []
    last = []
    start = 0
    end = len(joined)
    for separator in separators:
        first.append(joined.index(separator, start))
        start = first[-1] + len(separator)
    for separator in reversed(separators):
        end = joined.rindex(separator, 0, end)
        last.append(end)
    return first == last[::-1]
