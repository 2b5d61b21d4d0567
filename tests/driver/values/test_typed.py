"""A type as the serializer: readers get that type or an error."""

from __future__ import annotations  # noqa: TID251  # Programs may have their annotations as text.

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

from quorumcache import InvalidValue, Misuse, SyncClient
from quorumcache.driver.values.serializers import serializer_of


@dataclass
class Product:
    name: str
    price: Decimal


class Day(msgspec.Struct):
    day: date


class User(pydantic.BaseModel):
    visits: int = pydantic.Field(ge=0, alias="Visits")


@dataclass
class Order:
    user: User


TEA, ADA = Product("tea", Decimal("2.50")), User(Visits=3)
VALUES = [
    (Product, TEA),
    (list[Product], [TEA]),
    (Product | None, None),
    (Day, Day(date.min)),
    (dict[int, User], {7: ADA}),
    (Order, Order(ADA)),
]


@pytest.mark.parametrize(("kind", "value"), VALUES)
def test_a_value_comes_back_and_anything_else_is_refused(kind: Any, value: object) -> None:
    serializer = serializer_of(kind)
    assert serializer.loads(serializer.dumps(value)) == value
    for forged in (b'"secret"', b"\xff", b"[" * 100_000):
        with pytest.raises(InvalidValue, match="the stored value is no valid") as raised:
            serializer.loads(forged)
        assert "secret" not in str(raised.value)
    for wrong in (object(), {"name": "tea", "price": "1"}, Product(7, TEA.price)):
        with pytest.raises(InvalidValue):
            serializer.dumps(wrong)


def test_a_class_with_dumps_and_loads_is_a_serializer_itself() -> None:
    own = type("Own", (), {"dumps": staticmethod(str.encode), "loads": staticmethod(bytes.decode)})
    assert serializer_of(own) is own


def test_json_names_the_way_to_store_a_dataclass() -> None:
    with pytest.raises(InvalidValue, match="serializer=Product"):
        serializer_of("json").dumps(TEA)


def test_a_cached_function_takes_the_type_of_its_result(sync_client: SyncClient) -> None:
    calls = []

    @sync_client.cached(key="products:{unused}", serializer="annotation")
    def products(unused: NotImported = None) -> list[Product]:  # noqa: F821
        calls.append(1)
        return [TEA]

    assert (products(), products(), len(calls)) == ([TEA], [TEA], 1)
    with pytest.raises(Misuse, match="annotate it"):
        sync_client.cached(lambda: TEA, key="plain", serializer="annotation")()
