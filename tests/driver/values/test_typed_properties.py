"""A typed value comes back as it went in, or is refused. Releases with other fields lose nothing of each other."""

import json
import typing
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import IntEnum, StrEnum
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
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
from quorumcache.driver.values.typed import TypedSerializer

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
        found = json.loads(serializer.keeping(serializer.dumps(new), [json.dumps(stored).encode()]))
    except InvalidValue:
        found = None
    assert found == expected


def test_unknown_fields_stay_as_they_were_stored() -> None:
    serializer, unknown = serializer_of(Old), b'"price":1.10,"exact":0.12345678901234567890123,"id":%d' % 10**30
    assert serializer.keeping(b'{"n":2.0}', [b'{"n":1,%b}' % unknown]) == b'{"n":2.0,%b}' % unknown


@pytest.mark.parametrize("name", ["former", "n"])
def test_the_number_of_reads_does_not_grow_with_the_unknown_fields(name: str) -> None:
    reads = []

    class Counted(Renamed):
        def model_post_init(self, _context: Any) -> None:
            reads.append(1)

    serializer, unknown = serializer_of(Counted), {f"field{number}": number for number in range(2000)}
    kept = serializer.keeping(b'{"n":2}', [json.dumps({name: 1} | unknown).encode()])
    assert (json.loads(kept), len(reads) < 50) == ({"n": 2} | unknown, True)


@pytest.mark.parametrize("is_copied", [False, True])
async def test_unknown_fields_move_with_their_object_or_the_transaction_is_refused(
    client: Client, is_copied: bool
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Old))
    await newer.set_many(seats := {"a": NEW, "b": {"n": 2, "blocked": False}})
    with pytest.raises(InvalidValue, match="another key") if is_copied else nullcontext():
        async with older.transaction() as t:
            for key, guest in zip("ba", [await t.get("a"), await t.get("b")], strict=True):
                t.set(key, Old(guest.n) if is_copied else guest)
    assert await newer.get_many(["a", "b"]) == (seats if is_copied else {"a": seats["b"], "b": NEW})


@dataclass(frozen=True)
class Account:
    name: str
    balance: int


@dataclass
class Car:
    owner: Old


@pytest.mark.parametrize(("amount", "names_original"), [(3, False), (10, True)])
async def test_a_transfer_between_frozen_records_keeps_the_unknown_fields_of_each(
    client: Client, amount: int, names_original: bool
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    ada, bob = {"name": "ada", "balance": 10, "vip": True}, {"name": "bob", "balance": 0, "vip": False}
    await newer.set_many({"a": ada, "b": bob})
    async with older.transaction() as t:
        for (key, account), change in zip((await t.get_many(["a", "b"])).items(), (-amount, amount), strict=True):
            if names_original:
                t.set(key, account)
            t.set(key, replace(account, balance=account.balance + change))
    assert await newer.get_many(["a", "b"]) == {"a": ada | {"balance": 10 - amount}, "b": bob | {"balance": amount}}


@dataclass(frozen=True)
class Booking:
    guest: int
    row: str
    seat: str


@pytest.mark.parametrize("names_original", [False, True])
@pytest.mark.parametrize("unknown", [{"paid": False}, {}])
async def test_a_swap_of_copies_is_refused_however_much_they_keep_of_their_keys(
    client: Client, names_original: bool, unknown: dict[str, bool]
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Booking))
    places = {"a": {"row": "front", "seat": "left"}, "b": {"row": "back", "seat": "right"}}
    guests = {"a": {"guest": 7, "paid": True}, "b": {"guest": 8} | unknown}
    await newer.set_many({key: places[key] | guests[key] for key in "ab"})
    with nullcontext() if names_original else pytest.raises(InvalidValue, match="the field 'guest'"):
        async with older.transaction() as t:
            for key, booking in zip("ba", [await t.get("a"), await t.get("b")], strict=True):
                if names_original:
                    t.set(key, booking)
                t.set(key, replace(booking, **places[key]))
    seated = zip("ab", "ba" if names_original else "ab", strict=True)
    assert await newer.get_many(["a", "b"]) == {key: places[key] | guests[guest] for key, guest in seated}


@pytest.mark.parametrize("has_unknown", [False, True])
async def test_a_transaction_examines_each_value_a_fixed_number_of_times(
    client: Client, monkeypatch: pytest.MonkeyPatch, has_unknown: bool
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    stored = {f"k{at}": {"name": f"n{at}", "balance": at} | ({"rank": at} if has_unknown else {}) for at in range(50)}
    await newer.set_many(stored)
    looks, loads = [], TypedSerializer.loads
    monkeypatch.setattr(TypedSerializer, "loads", lambda self, data: looks.append(data) or loads(self, data))
    async with older.transaction() as t:
        for key, account in (await t.get_many(stored)).items():
            t.set(key, replace(account, balance=-1))
    assert await newer.get_many(stored) == {key: value | {"balance": -1} for key, value in stored.items()}
    assert len(looks) <= 8 * len(stored)


ADA = {"name": "ada", "balance": 10, "vip": True}


@pytest.mark.parametrize("target", [None, {"name": "bob", "balance": 0}, b"no account"])
@pytest.mark.parametrize("is_target_read", [False, True])
async def test_a_copy_that_moves_to_another_key_is_refused(client: Client, target: Any, is_target_read: bool) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many({"a": ADA} | ({"b": target} if isinstance(target, dict) else {}))
    if isinstance(target, bytes):
        await client.namespace("exact").set("b", target)

    async def rename(t: Any) -> None:
        if is_target_read:
            await t.ttl("b")
        t.set("b", replace(await t.get("a"), name="ada2"))
        t.delete("a")

    with pytest.raises(InvalidValue, match=r"call t.set\(key, original\)"):
        await older.transact(rename)
    assert await newer.get("a") == ADA


async def test_a_copy_that_moves_is_refused_even_if_all_its_fields_have_changed(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set("a", ADA)

    async def rename(t: Any) -> None:
        t.set("b", Account("ada2", (await t.get("a")).balance - 1))
        t.delete("a")

    with pytest.raises(InvalidValue, match="a copy of one that the transaction removes"):
        await older.transact(rename)
    assert await newer.get_many(["a", "b"]) == {"a": ADA}


async def test_a_moved_object_keeps_its_unknown_fields_through_a_change_and_beside_a_new_record(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set("a", ADA)
    async with older.transaction() as t:
        t.set("b", ada := await t.get("a"))
        t.set("b", replace(ada, name="ada2"))
        t.delete("a")
        t.set("c", Account("carl", 10))
    assert await newer.get_many(["a", "b", "c"]) == {"b": ADA | {"name": "ada2"}, "c": {"name": "carl", "balance": 10}}


@pytest.mark.parametrize("stored", [ADA, {"name": "ada", "balance": 10}])
async def test_a_transaction_deletes_a_record_or_replaces_it_whole(client: Client, stored: Any) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many({"a": stored, "b": stored})
    async with older.transaction() as t:
        for key in await t.get_many(["a", "b"]):
            t.delete(key)
        t.set("b", Account("bob", 0))
    assert await newer.get_many(["a", "b"]) == {"b": {"name": "bob", "balance": 0}}


async def test_a_swap_of_nested_objects_with_unknown_fields_is_refused(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Car))
    await newer.set_many({"a": {"owner": NEW}, "b": {"owner": {"n": 2, "blocked": False}}})
    async with older.transaction() as t:
        first, second = await t.get("a"), await t.get("b")
        first.owner, second.owner = second.owner, first.owner
        with pytest.raises(InvalidValue, match="another key"):
            t.set("a", first)


@dataclass
class Ride:
    driver: Booking


RIDES = {
    "a": {"driver": {"guest": 7, "row": "front", "seat": "left", "paid": True}},
    "b": {"driver": {"guest": 8, "row": "back", "seat": "right", "paid": False}},
}


async def test_a_nested_object_that_is_changed_in_every_field_and_moved_is_refused(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Car))
    await newer.set_many(cars := {"a": {"owner": NEW}, "b": {"owner": {"n": 2, "blocked": False}}})

    async def take_over(t: Any) -> None:
        first, second = await t.get("a"), await t.get("b")
        first.owner = second.owner
        first.owner.n += 10
        t.set("a", first)

    with pytest.raises(InvalidValue, match="'a' has a nested object of another key"):
        await older.transact(take_over)
    assert await newer.get_many(cars) == cars


@pytest.mark.parametrize("source", ["a", "b"])
async def test_a_changed_copy_of_a_nested_object_stays_under_its_key(client: Client, source: str) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Ride))
    await newer.set_many(RIDES)
    with nullcontext() if source == "a" else pytest.raises(InvalidValue, match="a nested object of another key"):
        async with older.transaction() as t:
            rides = await t.get_many(RIDES)
            t.set("a", Ride(replace(rides[source].driver, seat="middle")))
            t.delete("b")
    assert await newer.get("a") == {"driver": RIDES["a"]["driver"] | ({"seat": "middle"} if source == "a" else {})}


async def test_nested_objects_that_stay_in_place_may_trade_their_contents(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Car))
    await newer.set_many({"a": {"owner": NEW}, "b": {"owner": {"n": 2, "blocked": False}}})
    for change in (1, -1, 1):
        async with older.transaction() as t:
            first, second = await t.get("a"), await t.get("b")
            first.owner.n += change
            second.owner.n -= change
            t.set("a", first)
            t.set("b", second)
            t.set("a", await t.get("a"))
    assert await newer.get_many(["a", "b"]) == {
        "a": {"owner": NEW | {"n": 2}},
        "b": {"owner": {"n": 1, "blocked": False}},
    }


async def test_items_do_not_lose_their_unknown_fields_on_the_way_to_a_new_key(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", list[Old]))
    await newer.set("cart", [NEW])

    async def order(t: Any) -> None:
        t.set("order", [Old(item.n + 1) for item in await t.get("cart")])
        t.set("cart", [])

    with pytest.raises(InvalidValue, match="'order' may be a copy"):
        await older.transact(order)
    assert await newer.get_many(["cart", "order"]) == {"cart": [NEW]}


async def test_records_that_are_deleted_and_set_again_keep_their_unknown_fields(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many(ranks := {"a": ADA, "b": {"name": "bob", "balance": 0, "vip": False}})
    async with older.transaction() as t:
        accounts = await t.get_many(ranks)
        for key, account in accounts.items():
            t.delete(key)
            t.set(key, account)
    assert await newer.get_many(ranks) == ranks


async def test_a_new_item_may_resemble_one_that_stays_under_another_key(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", list[Old]))
    await newer.set_many({"a": [NEW], "b": []})
    async with older.transaction() as t:
        carts = await t.get_many(["a", "b"])
        carts["b"].append(Old(1))
        t.set("a", carts["a"])
        t.set("b", carts["b"])
    assert await newer.get_many(["a", "b"]) == {"a": [NEW], "b": [{"n": 1}]}


async def test_a_nested_object_does_not_leave_its_unknown_fields_to_its_successor(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Car))
    await newer.set("a", {"owner": NEW})

    async def sell(t: Any) -> None:
        t.set("b", Car((await t.get("a")).owner))
        t.set("a", Car(Old(2)))

    with pytest.raises(InvalidValue, match="'b' has a nested object of another key"):
        await older.transact(sell)


async def test_a_set_before_a_get_names_no_original_for_later_copies(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many({"a": ADA, "b": {"name": "bob", "balance": 0, "vip": False}})

    async def save_and_swap(t: Any) -> None:
        t.set("a", await t.get("a"))
        t.set("a", replace((await t.get_many(["a", "b"]))["b"]))

    with pytest.raises(InvalidValue, match="of another key"):
        await older.transact(save_and_swap)


async def test_a_new_counter_is_no_copy_of_a_deleted_record(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set("a", ADA)
    async with older.transaction() as t:
        await t.get("a")
        t.delete("a")
        await t.incr("closed")
    assert await newer.get_many(["a", "closed"]) == {"closed": 1}


async def test_items_with_unknown_fields_do_not_join_another_keys_list(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", list[Old]))
    await newer.set_many(carts := {"a": [NEW], "b": [NEW | {"n": 2}]})

    async def merge(t: Any, more: list[Old] | None = None) -> None:
        first, second = await t.get("a"), await t.get("b")
        second += more or first
        t.set("b", second)

    with pytest.raises(InvalidValue, match="'b' has a nested object of another key"):
        await older.transact(merge)
    await older.transact(lambda t: merge(t, [Old(3)]))
    assert await newer.get("b") == [*carts["b"], {"n": 3}]


async def test_a_delete_before_a_set_makes_it_a_plain_write(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many({"a": ADA, "b": ADA | {"name": "bob"}})
    async with older.transaction() as t:
        ada = (await t.get_many(["a", "b"]))["a"]
        for key in "abc":
            t.delete(key)
        t.set("a", replace(ada))
        t.set("c", Account("carl", 1))
    expected = {"a": {"name": "ada", "balance": 10}, "c": {"name": "carl", "balance": 1}}
    assert await newer.get_many(["a", "b", "c"]) == expected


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


T = TypeVar("T")


class Page(pydantic.BaseModel, Generic[T]):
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


@pytest.mark.parametrize(
    ("layer", "stored"), [("named", b'[{"data":"YQ=="}]'), ("struct", b'{"inner":{"data":"YQ=="}}')]
)
def test_a_stored_dataclass_of_pydantic_is_read_by_the_library_that_wrote_it(layer: str, stored: bytes) -> None:
    kind = pydantic.dataclasses.dataclass(make_dataclass("Blob", [("data", bytes)]))
    assert serializer_of(CLASSES[layer](kind)).loads(stored).inner.data == b"a"
