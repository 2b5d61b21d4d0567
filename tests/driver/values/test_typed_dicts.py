"""The validators of a TypedDict run on finished values, and its parsers for raw input do not."""

from typing import Annotated, Any, NewType, TypedDict

import msgspec
import pydantic
import pytest

from quorumcache.driver.values.serializers import serializer_of
from quorumcache.errors import InvalidValue

Words = Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(",")), pydantic.Field(min_length=1)]


class Point(msgspec.Struct):
    x: int


@pydantic.with_config(pydantic.ConfigDict(extra="forbid"))
class Order(TypedDict):
    count: int
    type: Point

    @pydantic.field_validator("count")
    @classmethod
    def is_positive(cls, count: int) -> int:
        assert count > 0
        return count


class Rush(Order):
    pass


class Tagged[T](TypedDict):
    item: T
    tags: Words


@pytest.mark.parametrize(
    ("kind", "valid", "invalid"),
    [
        *((kind, {"count": 1, "type": Point(1)}, b'{"count":0,"type":{"x":1}}') for kind in (Order, Rush)),
        (Tagged[int], {"item": 1, "tags": ["a"]}, b'{"item":1,"tags":[]}'),
        (NewType("Tags", Words), ["a"], b"[]"),
    ],
)
def test_only_valid_values_are_stored_and_read(kind: Any, valid: Any, invalid: bytes) -> None:
    serializer = serializer_of(kind)
    assert serializer.loads(serializer.dumps(valid)) == valid
    with pytest.raises(InvalidValue):
        serializer.loads(invalid)
    assert Order.__pydantic_config__ == {"extra": "forbid"}


def test_the_configuration_of_a_typed_dict_counts_by_itself() -> None:
    @pydantic.with_config(pydantic.ConfigDict(str_max_length=3))
    class User(TypedDict):
        name: str

    class Admin(User):
        level: int

    assert serializer_of(User).loads(b'{"name": "Ada"}') == {"name": "Ada"}
    for kind, stored in ((User, b'{"name": "too long"}'), (list[Admin], b'[{"name": "too long", "level": 1}]')):
        with pytest.raises(InvalidValue, match="at most 3"):
            serializer_of(kind).loads(stored)
