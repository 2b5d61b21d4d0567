"""A typed value comes back as it went in, or is refused. Releases with other fields lose nothing of each other."""

import json
import typing
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import IntEnum, StrEnum
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from typing_extensions import TypedDict

from quorumcache import Client, InvalidValue, Misuse
from quorumcache.driver.values.serializers import serializer_of

Level = IntEnum("Level", "LOW HIGH")
REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
POSITIVE = [Annotated[int, pydantic.Field(gt=0)], Annotated[int, msgspec.Meta(gt=0)]]
GOOD = [
    *((type(value), value) for value in (7, 0.1, "é", b"x", True, Decimal("2.50"), Level.LOW, UUID(int=1))),
    *((datetime, value) for value in (REPEATED, REPEATED.replace(fold=1), REPEATED.astimezone(UTC))),
    *((kind, 1) for kind in POSITIVE),
    (frozenset[datetime], frozenset([REPEATED])),
    (Any, {"a": [1, None]}),
]
BAD = [*((kind, -1) for kind in POSITIVE), *((Any, x) for x in ({7: 1}, b"x", (1,))), (int, "1"), (str, 1)]
CLASSES = {
    "dataclass": lambda kind: make_dataclass("Data", [("inner", kind, field(compare=False))]),
    "struct": lambda kind: msgspec.defstruct("Struct", [("inner", kind)]),
    "model": lambda kind: pydantic.create_model("Model", inner=(kind, ...), unset=(int | None, None)),
    "named": lambda kind: NamedTuple("Named", [("inner", kind)]),
    "typed dict": lambda kind: TypedDict("Typed", {"inner": kind}),
}


def wrapped(layer: str, kind: Any, value: Any) -> tuple[Any, Any]:
    if layer not in CLASSES:
        return {"list": (list[kind], [value]), "dict": (dict[int, kind], {0: value})}[layer]
    outer = CLASSES[layer](kind)
    return outer, getattr(outer, "model_construct", outer)(inner=value)


def shown(value: Any) -> str:
    """Return a text with all types and parts. It uses no code of the product."""
    if isinstance(value, datetime):
        return value.isoformat()
    if hasattr(value, "inner"):
        return f"{id(type(value))} {getattr(value, 'model_fields_set', '')} {shown(value.inner)}"
    if isinstance(value, dict | list | tuple | frozenset):
        return f"{type(value)} {[*map(shown, value.items() if isinstance(value, dict) else value)]}"
    return repr(value)


@settings(max_examples=300)
@given(st.booleans(), st.lists(st.sampled_from([*CLASSES, "list", "dict"]), min_size=1, max_size=4), st.data())
def test_a_nested_value_comes_back_or_is_refused(is_good: bool, layers: list[str], data: Any) -> None:
    kind, value = data.draw(st.sampled_from(GOOD if is_good else BAD))
    for layer in layers:
        if layer == "model" and "struct" in layers[: len(layers) - layers[::-1].index("model")]:
            return  # Pydantic makes no such class.
        kind, value = wrapped(layer, kind, value)
    if {"model", "struct"} <= set(layers):
        with pytest.raises(Misuse, match="cannot be stored"):
            serializer_of(kind)
    elif is_good:
        serializer = serializer_of(kind)
        assert shown(serializer.loads(serializer.dumps(value))) == shown(value)
    else:
        with pytest.raises(InvalidValue):
            serializer_of(kind).dumps(value)


class Draft(pydantic.BaseModel):
    kind: Literal["draft"] = "draft"
    id: UUID = pydantic.Field(default_factory=uuid4)
    tags: list[str] = []
    city: str | None = None


def test_only_defaults_that_a_reader_cannot_know_come_back_as_set() -> None:
    serializer, draft = serializer_of(Draft), Draft()
    draft.tags.append("a")
    back = serializer.loads(serializer.dumps(draft))
    assert (back.id, back.tags, back.model_fields_set) == (draft.id, ["a"], {"kind", "id", "tags"})
    assert not draft.model_fields_set


@pytest.mark.parametrize("layer", ["dataclass", "struct", "model"])
@pytest.mark.parametrize("kind", POSITIVE)
def test_a_reader_checks_the_constraints_of_both_libraries(layer: str, kind: Any) -> None:
    with pytest.raises(InvalidValue):
        serializer_of(CLASSES[layer](kind)).loads(b'{"inner": 0}')


@dataclass
class Old:
    n: float


class Renamed(pydantic.BaseModel):
    n: int = pydantic.Field(validation_alias=pydantic.AliasChoices("former", "n"))


class Sparse(msgspec.Struct, omit_defaults=True):
    n: int = 0


class Stamped(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)


NEW = {"n": 1, "blocked": True}


@pytest.mark.parametrize(
    ("kind", "stored", "new", "expected"),
    [
        (list[Old], [NEW], [Old(1), Old(2)], [NEW, {"n": 2}]),
        (list[Old], [NEW], [], []),
        (list[Old], [NEW], [Old(2)], None),
        (dict[str, Old], {"a": NEW, "b": NEW}, {"a": Old(2)}, {"a": NEW | {"n": 2}}),
        (dict[str, Old], {"a": NEW}, {"b": Old(1)}, None),
        (dict[str, Old], {"a": NEW, "b": {"n": 2}}, {"a": Old(2), "b": Old(1)}, None),
        (dict[str, Old], {"a": NEW, "b": {"n": 2}}, {"b": Old(1)}, None),
        (dict[str, Old], {"a": NEW, "b": NEW}, {"a": Old(1), "b": Old(2)}, {"a": NEW, "b": NEW | {"n": 2}}),
        (dict[str, Renamed], {"a": {"former": 1, "blocked": True}}, {"a": Renamed(n=1)}, {"a": NEW}),
        (dict[str, Sparse], {"a": NEW}, {"a": Sparse()}, {"a": {"blocked": True}}),
        (Renamed, {"former": 1, "blocked": True}, Renamed(n=2), NEW | {"n": 2}),
        (Renamed, {"former": 1, "n": 1, "blocked": True}, Renamed(n=2), NEW | {"n": 2}),
        (list[Renamed], [{"former": 1}, {"former": 2}], [Renamed(n=2)], [{"n": 2}]),
        (list[Renamed], [{"former": 1, "blocked": True}], [Renamed(n=2)], None),
        (Stamped, {"blocked": True}, Stamped(id=UUID(int=0)), {"id": str(UUID(int=0)), "blocked": True}),
        (set[int], [2, 1], {3}, [3]),
    ],
)
def test_a_change_keeps_unknown_fields_or_is_refused(kind: Any, stored: Any, new: Any, expected: Any) -> None:
    serializer = serializer_of(kind)
    try:
        found = json.loads(serializer.dumps_keeping(new, [json.dumps(stored).encode()]))
    except InvalidValue:
        found = None
    assert found == expected


def test_unknown_fields_stay_as_they_were_stored() -> None:
    serializer, unknown = serializer_of(Old), b'"price":1.10,"exact":0.12345678901234567890123,"id":%d' % 10**30
    assert serializer.dumps_keeping(Old(2), [b'{"n":1,%b}' % unknown]) == b'{"n":2.0,%b}' % unknown


def test_unknown_fields_may_hold_numbers_that_only_pydantic_takes_for_json() -> None:
    assert serializer_of(Renamed).dumps_keeping(Renamed(n=2), [b'{"n":1,"x":NaN}']) == b'{"n":2,"x":NaN}'


@pytest.mark.parametrize("order", [1, -1])
def test_a_nested_object_gets_the_unknown_fields_of_all_siblings(order: int) -> None:
    siblings = [b'{"a":{"n":1.0,"x":1}}', b'{"a":{"n":2.0,"y":2}}'][::order]
    kept = serializer_of(dict[str, Old]).dumps_keeping({"a": Old(1)}, siblings)
    assert json.loads(kept) == {"a": {"n": 1, "x": 1, "y": 2}}
    with pytest.raises(InvalidValue):
        serializer_of(dict[str, Old]).dumps_keeping({"a": Old(1)}, [*siblings, b'{"a":{"n":1.0,"x":2}}'])


@pytest.mark.parametrize("name", ["former", "n"])
def test_the_number_of_reads_does_not_grow_with_the_unknown_fields(name: str) -> None:
    reads = []

    class Counted(Renamed):
        def model_post_init(self, _context: Any) -> None:
            reads.append(1)

    serializer, unknown = serializer_of(Counted), {f"field{number}": number for number in range(2000)}
    kept = serializer.dumps_keeping(Counted(n=2), [json.dumps({name: 1} | unknown).encode()])
    assert (json.loads(kept), len(reads) < 50) == ({"n": 2} | unknown, True)


def test_a_model_whose_serializer_needs_all_fields_is_stored_without_marks() -> None:
    class Price(pydantic.BaseModel):
        currency: str = "EUR"

        @pydantic.model_serializer(mode="wrap")
        def _upper(self, handler: Any) -> Any:
            return {"currency": handler(self)["currency"].upper()}

    assert serializer_of(Price).dumps(Price()) == b'{"currency":"EUR"}'


def test_a_parser_for_raw_input_is_no_constraint_on_a_dataclass() -> None:
    tags = Annotated[list[str], pydantic.BeforeValidator(str.split), pydantic.Field(max_length=2)]
    serializer = serializer_of(CLASSES["dataclass"](tags))
    assert serializer.loads(b'{"inner":["a","b"]}').inner == ["a", "b"]
    with pytest.raises(InvalidValue):
        serializer.loads(b'{"inner":["a","b","c"]}')


def test_msgpack_takes_a_time_of_the_hour_when_clocks_go_back() -> None:
    serializer, moment = serializer_of("msgpack"), REPEATED.replace(fold=1)
    assert serializer.loads(serializer.dumps([moment]))[0].timestamp() == moment.timestamp()


@pytest.mark.parametrize("layer", ["dataclass", "model"])
def test_a_time_of_day_whose_zone_would_get_lost_is_refused(layer: str) -> None:
    kind, value = wrapped(layer, time, REPEATED.timetz())
    with pytest.raises(InvalidValue):
        serializer_of(kind).dumps(value)


async def test_no_change_by_an_older_release_erases_a_field(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Old))
    await newer.set("k", NEW)
    await older.update("k", lambda old: Old(old.n + 1))
    assert await older.cas("k", await older.get("k"), Old(3))
    async with older.transaction() as t:
        t.set("k", Old((await t.get("k")).n + 1))
    assert await newer.get("k") == NEW | {"n": 4}
    await older.set("k", Old(5))
    assert await newer.get("k") == {"n": 5}

    await newer.siblings("k").write(NEW)
    siblings = older.siblings("k", merge=lambda values: Old(max(each.n for each in values)))
    await siblings.write(Old(2))
    await siblings.resolve()
    await siblings.update(lambda old: Old(old.n + 1))
    assert await newer.siblings("k").values() == [NEW | {"n": 3}]


@pytest.mark.parametrize(
    ("kind", "stored", "other"),
    [
        (Old, b'{"n":3}', Old(4)),
        (Draft, b"{}", Draft(city="Oslo")),
        (set[int], b"[2,1]", {1}),
        ("json", b"[ 1 ]", [True]),
        (list[Any], b"[ 1 ]", [True]),
    ],
)
async def test_cas_accepts_the_result_of_get_and_no_other(client: Client, kind: Any, stored: bytes, other: Any) -> None:
    await client.namespace("exact").set("k", stored)
    typed = client.namespace("exact", serializer=kind)
    assert await typed.cas("k", other, other) is None
    assert await typed.cas("k", await typed.get("k"), other)


class Page[T](pydantic.BaseModel):
    items: list[T]


def test_a_generic_model_needs_no_arguments_of_its_own() -> None:
    assert serializer_of(Page[Old]).dumps(Page(items=[Old(1.5)])) == b'{"items":[{"n":1.5}]}'


Color = StrEnum("Color", "RED")


@pytest.mark.parametrize("layer", CLASSES)
def test_a_part_may_become_an_equal_one_of_the_declared_type(layer: str) -> None:
    for kind, part in [(str, Color.RED), (Color, "red"), (int, Level.LOW), (Any, Color.RED), (frozenset[int], {1})]:
        outer, value = wrapped(layer, kind, part)
        back = serializer_of(outer).loads(serializer_of(outer).dumps(value))
        assert (back["inner"] if layer == "typed dict" else back.inner) == part


@pytest.mark.parametrize("layer", ["dataclass", "struct", "model"])
def test_the_equality_of_an_application_hides_no_change(layer: str) -> None:
    kind = type("Entity", (CLASSES[layer](Any),), {"__eq__": lambda *_: True})
    with pytest.raises(InvalidValue):
        serializer_of(kind).dumps(kind(inner=(1,)))


@pytest.mark.parametrize("given", ["", "a", "b", "c", "ac", "abc"])
def test_an_unset_field_keeps_its_content_for_every_reader(given: str) -> None:
    old, new = (pydantic.create_model("Price", **dict.fromkeys("abc", (str, text))) for text in ("E\tUR", "USD"))
    value = old(**dict.fromkeys(given, "E\tUR"))
    data = serializer_of(list[old]).dumps([value])
    assert json.loads(data) == [value.model_dump()]
    assert serializer_of(list[old]).loads(data)[0].model_fields_set == set(given)
    assert serializer_of(list[new]).loads(data)[0].model_dump() == value.model_dump()
    assert serializer_of(old).loads(json.dumps(value.model_dump(), indent="\t").encode()).a == value.a


def test_the_stored_form_of_unset_fields_stays() -> None:
    kind, data = CLASSES["model"](int), b'{"inner":1\t,"unset":null\t}'
    assert serializer_of(kind).dumps(kind(inner=1)) == data
    assert serializer_of(kind).loads(data).model_fields_set == {"inner"}


def test_a_standard_typed_dict_may_have_constraints_of_pydantic() -> None:
    class Row(typing.TypedDict):
        n: Annotated[int, pydantic.Field(gt=0)]

    serializer = serializer_of(list[Row] | None)
    assert serializer.dumps([{"n": 1}]) == b'[{"n":1}]'
    with pytest.raises(InvalidValue):
        serializer.dumps([{"n": 0}])


Tags = Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(",")), pydantic.Field(max_length=2)]
type AliasOfTags = Tags


@pytest.mark.parametrize("make", [typing.TypedDict, TypedDict])
@pytest.mark.parametrize("tags", [Tags, AliasOfTags, typing.NotRequired[Tags]])
def test_a_typed_dict_is_checked_without_its_parsers_for_raw_input(make: Any, tags: Any) -> None:
    serializer = serializer_of(make("Post", {"tags": tags}))
    assert serializer.loads(serializer.dumps({"tags": ["a"]})) == {"tags": ["a"]}
    with pytest.raises(InvalidValue):
        serializer.dumps({"tags": ["a", "b", "c"]})


class Thread(typing.TypedDict):
    tags: Tags
    replies: list[Thread]


def test_a_typed_dict_within_itself_is_checked_at_any_depth() -> None:
    serializer, thread = serializer_of(Thread), {"tags": [], "replies": [{"tags": ["a"], "replies": []}]}
    assert serializer.loads(serializer.dumps(thread)) == thread
    with pytest.raises(InvalidValue):
        serializer.dumps({"tags": [], "replies": [{"tags": ["a", "b", "c"], "replies": []}]})


@pytest.mark.filterwarnings("ignore::pydantic.warnings.UnsupportedFieldAttributeWarning")
@pytest.mark.parametrize("option", ["alias", "validation_alias"])
def test_a_field_of_a_typed_dict_keeps_its_constraint_beside_an_alias(option: str) -> None:
    serializer = serializer_of(TypedDict("Item", {"n": Annotated[int, pydantic.Field(gt=0, **{option: "N"})]}))
    assert serializer.loads(serializer.dumps({"n": 1})) == {"n": 1}
    with pytest.raises(InvalidValue):
        serializer.dumps({"n": 0})
    with pytest.raises(InvalidValue):
        serializer.loads(b'{"n":0}')


def test_a_typed_dict_may_be_strict() -> None:
    serializer = serializer_of(Annotated[TypedDict("Post", {"tags": Tags}), pydantic.Strict()])
    assert serializer.loads(serializer.dumps({"tags": ["a"]})) == {"tags": ["a"]}
    with pytest.raises(InvalidValue):
        serializer.dumps({"tags": ["a", "b", "c"]})


@pydantic.with_config(str_max_length=3)
class Booking(typing.TypedDict):
    name: str
    first: Annotated[int, pydantic.Field(gt=0)]
    last: int

    @pydantic.field_validator("first", mode="before")
    @classmethod
    def parse(cls, text: str) -> int:
        return int(text.strip())

    @pydantic.field_validator("name")
    @classmethod
    def check_name(cls, name: str) -> str:
        assert name.islower()
        return name

    @pydantic.model_validator(mode="after")
    def check_order(self) -> Booking:
        assert self["first"] <= self["last"]
        return self


class GroupBooking(Booking):
    pass


@pytest.mark.parametrize("kind", [Booking, GroupBooking])
@pytest.mark.parametrize("wrong", [{"name": "anna"}, {"name": "ANN"}, {"last": 1}])
def test_a_typed_dict_keeps_its_configuration_and_validators(kind: type, wrong: dict[str, Any]) -> None:
    serializer, booking = serializer_of(kind), {"name": "ann", "first": 2, "last": 3}
    assert serializer.loads(serializer.dumps(booking)) == booking
    with pytest.raises(InvalidValue):
        serializer.dumps(booking | wrong)


def test_the_alias_of_a_type_statement_is_a_serializer() -> None:
    serializer = serializer_of(AliasOfTags)
    assert serializer.loads(serializer.dumps(["a"])) == ["a"]
    with pytest.raises(InvalidValue):
        serializer.dumps(["a", "b", "c"])


@pytest.mark.parametrize(
    ("layer", "stored"), [("named", b'[{"data":"YQ=="}]'), ("struct", b'{"inner":{"data":"YQ=="}}')]
)
def test_a_stored_dataclass_of_pydantic_is_read_by_the_library_that_wrote_it(layer: str, stored: bytes) -> None:
    kind = pydantic.dataclasses.dataclass(make_dataclass("Blob", [("data", bytes)]))
    assert serializer_of(CLASSES[layer](kind)).loads(stored).inner.data == b"a"
