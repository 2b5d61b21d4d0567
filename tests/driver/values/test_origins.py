"""An older release gives no record the unknown fields of another, and its ordinary changes still work."""

import json
import random
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any, Literal

import msgspec
import pydantic
import pytest

from quorumcache import Client, InvalidValue
from quorumcache.driver.values import copies, origins
from quorumcache.driver.values.typed import TypedSerializer


@dataclass
class Old:
    n: float


NEW = {"n": 1, "blocked": True}


@pytest.mark.parametrize("is_copied", [False, True])
async def test_unknown_fields_move_with_their_object_or_the_transaction_is_refused(
    client: Client, is_copied: bool
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Old))
    await newer.set_many(seats := {"a": NEW, "b": {"n": 2, "blocked": False}})
    with pytest.raises(InvalidValue, match="a copy from the key") if is_copied else nullcontext():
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


@pytest.mark.parametrize(("amount", "names_original"), [(3, False), (10, False), (10, True)])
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


@pytest.mark.parametrize(("kept", "names_original"), [(["seat"], False), (["seat"], True), (["row", "seat"], True)])
@pytest.mark.parametrize("unknown", [{"paid": False}, {}])
async def test_a_swap_of_copies_is_refused_unless_their_originals_are_named(
    client: Client, kept: list[str], names_original: bool, unknown: dict[str, bool]
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Booking))
    stored = {
        "a": {"guest": 7, "row": "front", "seat": "left", "paid": True},
        "b": {"guest": 8, "row": "back", "seat": "right"} | unknown,
    }
    places = {key: {name: stored[key][name] for name in kept} for key in "ab"}
    await newer.set_many(stored)
    with nullcontext() if names_original else pytest.raises(InvalidValue, match="a copy from the key"):
        async with older.transaction() as t:
            for key, booking in zip("ba", [await t.get("a"), await t.get("b")], strict=True):
                if names_original:
                    t.set(key, booking)
                t.set(key, replace(booking, **places[key]))
    seated = zip("ab", "ba" if names_original else "ab", strict=True)
    assert await newer.get_many(["a", "b"]) == {key: stored[guest] | places[key] for key, guest in seated}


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


async def test_a_new_record_is_no_copy_of_a_deleted_one_with_which_it_shares_nothing(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set("a", ADA)
    async with older.transaction() as t:
        await t.get("a")
        t.delete("a")
        t.set("b", Account("bob", 0))
    assert await newer.get_many(["a", "b"]) == {"b": {"name": "bob", "balance": 0}}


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
        with pytest.raises(InvalidValue, match="another place"):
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

    with pytest.raises(InvalidValue, match="'a' has a nested object from another place"):
        await older.transact(take_over)
    assert await newer.get_many(cars) == cars


@pytest.mark.parametrize("source", ["a", "b"])
async def test_a_changed_copy_of_a_nested_object_stays_under_its_key(client: Client, source: str) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Ride))
    await newer.set_many(RIDES)
    with nullcontext() if source == "a" else pytest.raises(InvalidValue, match="a copy from the key 'b'"):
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
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", list[Account]))
    await newer.set("cart", [ADA])

    async def order(t: Any) -> None:
        t.set("order", [replace(item, balance=0) for item in await t.get("cart")])
        t.set("cart", [])

    with pytest.raises(InvalidValue, match="'order' looks like a copy"):
        await older.transact(order)
    assert await newer.get_many(["cart", "order"]) == {"cart": [ADA]}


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

    with pytest.raises(InvalidValue, match="'b' has a nested object from another place"):
        await older.transact(sell)


async def test_a_set_before_a_get_names_no_original_for_later_copies(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many({"a": ADA, "b": {"name": "bob", "balance": 0, "vip": False}})

    async def save_and_swap(t: Any) -> None:
        t.set("a", await t.get("a"))
        t.set("a", replace((await t.get_many(["a", "b"]))["b"]))

    with pytest.raises(InvalidValue, match="a copy from the key 'b'"):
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

    with pytest.raises(InvalidValue, match="'b' has a nested object from another place"):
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


@dataclass(frozen=True)
class Job:
    name: str
    state: str


@pytest.mark.parametrize(
    "changes",
    [
        {"a": Job("a", "done"), "c": Job("c", "queued")},
        {"a": Job("a", "done"), "b": Job("b", "done")},
        {"a": Job("a", "done"), "b": Job("b", "queued")},
    ],
    ids=["a new record in a state that another leaves", "a state that another has", "states that trade places"],
)
async def test_frozen_records_that_stay_under_their_keys_are_not_refused(
    client: Client, changes: dict[str, Job]
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Job))
    jobs = {"a": {"name": "a", "state": "queued", "rank": 1}, "b": {"name": "b", "state": "done", "rank": 2}}
    await newer.set_many(jobs)
    async with older.transaction() as t:
        await t.get_many(jobs)
        for key, job in changes.items():
            t.set(key, job)
            jobs[key] = jobs.get(key, {}) | vars(job)
    assert await newer.get_many(jobs) == jobs


@dataclass(frozen=True)
class Task:
    number: int
    state: str = "queued"
    worker: str | None = None
    attempts: int = 0
    queue: str = "mail"


class TaskModel(pydantic.BaseModel, frozen=True):
    number: int
    state: str = "queued"
    worker: str | None = None
    attempts: int = 0
    queue: str = "mail"


RUNNING = {"state": "running", "worker": "w1", "attempts": 1}


@pytest.mark.parametrize("kind", [Task, TaskModel])
@pytest.mark.parametrize("next_task", [RUNNING | {"number": 2}, {"number": 3}], ids=["claimed", "new"])
async def test_content_that_equals_that_of_a_deleted_record_makes_no_copy(
    client: Client, kind: Any, next_task: dict[str, Any]
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", kind))
    await newer.set_many(tasks := {"1": vars(Task(1)) | RUNNING | {"rank": 1}, "2": vars(Task(2)) | {"rank": 2}})
    key = str(next_task["number"])
    async with older.transaction() as t:
        await t.get_many(tasks)
        t.delete("1")
        t.set(key, kind(**next_task))
    assert await newer.get(key) == tasks.get(key, vars(Task(3))) | next_task


async def test_a_swap_of_copies_that_keep_the_numbers_of_their_keys_is_refused(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Task))
    await newer.set_many(tasks := {str(at): vars(Task(at, worker=f"w{at}")) | {"rank": at} for at in (1, 2)})

    async def swap(t: Any) -> None:
        first, second = await t.get("1"), await t.get("2")
        t.set("1", replace(second, number=1))
        t.set("2", replace(first, number=2))

    with pytest.raises(InvalidValue, match="'1' looks like a copy from the key '2'"):
        await older.transact(swap)
    assert await newer.get_many(tasks) == tasks


@dataclass
class Profile:
    name: str
    pet: Old
    tags: list[str]


PROFILE = {"name": "ada", "pet": {"n": 1}, "tags": ["x"], "vip": True}


@pytest.mark.parametrize("is_deep", [False, True])
async def test_a_move_is_refused_if_the_copy_is_deep_or_its_original_is_edited(client: Client, is_deep: bool) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Profile))
    await newer.set("a", PROFILE)

    async def rename(t: Any) -> None:
        original = await t.get("a")
        t.set("b", replace(deepcopy(original) if is_deep else original, name="ada2"))
        original.pet, original.tags = Old(0), []
        t.delete("a")

    with pytest.raises(InvalidValue, match="'b' looks like a copy from the key 'a'"):
        await older.transact(rename)


async def test_a_copy_that_is_deleted_again_is_not_refused(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set("a", ADA)
    async with older.transaction() as t:
        t.set("b", replace(await t.get("a"), name="ada2"))
        t.delete("b")
        t.delete("a")
    assert await newer.get_many(["a", "b"]) == {}


async def test_a_copy_is_compared_with_a_fixed_number_of_records(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", dict[str, Sparse]))
    rng = random.Random(1)
    await newer.set_many(stored := {f"k{at}": {x: {"n": rng.randrange(9), "x": at} for x in "ab"} for at in range(60)})
    looks, taken = [], copies._taken
    monkeypatch.setattr(copies, "_taken", lambda *both: looks.append(both) or taken(*both))
    async with older.transaction() as t:
        for key, value in (await t.get_many(stored)).items():
            t.set(key, {name: Sparse(each.n + 10) for name, each in value.items()})
    assert 0 < len(looks) <= (3 + copies.CANDIDATES_MAX) * len(stored)


@pytest.mark.parametrize("is_target_got", [False, True])
async def test_a_clone_does_not_get_the_unknown_fields_of_the_record_that_it_overwrites(
    client: Client, is_target_got: bool
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many({"current": ADA, "next": {"name": "bob", "balance": 0}})

    async def promote(t: Any) -> None:
        following = await t.get("next")
        await (t.get if is_target_got else t.ttl)("current")
        t.set("current", replace(following, balance=1))

    with pytest.raises(InvalidValue, match="'current' looks like a copy from the key 'next'"):
        await older.transact(promote)


@dataclass(frozen=True)
class Office:
    job: Job = Job("none", "idle")


async def test_a_default_that_several_values_share_belongs_to_none_of_them(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Office))
    await newer.set_many({"a": {"job": {"name": "a", "state": "done", "rank": 1}}, "b": {}})
    async with older.transaction() as t:
        await t.get_many(["a", "b"])
        t.set("a", Office())
    assert await newer.get("a") == {"job": {"name": "none", "state": "idle", "rank": 1}}


class Aliased(pydantic.BaseModel):
    notes: list[str] = pydantic.Field(default_factory=list, exclude=True)
    seats: dict[int, Old] = pydantic.Field(alias="Seats")


class Tagged(msgspec.Struct, tag=True, rename="upper", omit_defaults=True, kw_only=True):
    notes: list[str] = []
    seats: dict[int, Old]


class Branch(pydantic.BaseModel):
    children: list[Branch] = []
    _parent: Any = None

    def model_post_init(self, _context: Any) -> None:
        for child in self.children:
            child._parent = self


async def test_a_transaction_reads_objects_that_refer_to_their_parents(client: Client) -> None:
    await client.namespace("exact", serializer="json").set("k", {"children": [{"children": [{}]}, {}], "x": 1})
    async with client.namespace("exact", serializer=Branch).transaction() as t:
        assert len((await t.get("k")).children) == 2


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize(
    ("kind", "wrap", "seats_of"),
    [
        (dict[int, Old], lambda seats: seats, lambda value: value),
        (pydantic.RootModel[dict[int, Old]], lambda seats: seats, lambda value: value.root),
        (Aliased, lambda seats: {"Seats": seats}, lambda value: value.seats),
        (Tagged, lambda seats: {"type": "Tagged", "SEATS": seats}, lambda value: value.seats),
    ],
)
async def test_objects_that_are_edited_may_not_swap_places_within_their_value(
    client: Client, kind: Any, wrap: Callable[[Any], Any], seats_of: Callable[[Any], Any], in_transaction: bool
) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", kind))
    await newer.set("k", wrap({"1": NEW, "2": {"n": 2}}))

    def edit(value: Any, first: int, second: int) -> Any:
        seats = seats_of(value)
        seats[1], seats[2] = seats[first], seats[second]
        for each in seats.values():
            each.n += 10
        return value

    async def change(*order: int) -> None:
        if not in_transaction:
            await older.update("k", lambda value: edit(value, *order))
            return
        async with older.transaction() as t:
            t.set("k", edit(await t.get("k"), *order))

    with pytest.raises(InvalidValue, match="'k' has a nested object from another place"):
        await change(2, 1)
    await change(1, 2)
    assert await newer.get("k") == wrap({"1": NEW | {"n": 11}, "2": {"n": 12}})


async def test_a_plain_write_removes_the_unknown_fields_of_nested_objects_that_were_read(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Car))
    await newer.set("k", {"owner": NEW})
    async with older.transaction() as t:
        car = await t.get("k")
        t.delete("k")
        t.set("k", Car(car.owner))
    assert await newer.get("k") == {"owner": {"n": 1}}


class Sparse(msgspec.Struct, omit_defaults=True):
    n: int = 0


async def test_a_stored_default_that_the_type_leaves_out_is_no_unknown_field(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", dict[str, Sparse]))
    await newer.set("k", {"lead": {"n": 1}, "deputy": {"n": 0}})

    def promote(team: dict[str, Sparse]) -> dict[str, Sparse]:
        team["deputy"].n += 5
        return {"lead": team["deputy"]}

    await older.update("k", promote)
    assert await newer.get("k") == {"lead": {"n": 5}}


async def test_a_stored_default_that_the_type_leaves_out_does_not_hinder_a_change_of_its_list(client: Client) -> None:
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", list[Sparse]))
    await newer.set("k", [{"n": 0}, {"n": 1}])
    assert await older.update("k", lambda items: items[1:]) == [Sparse(1)]
    await newer.set("k", [{"n": 0}, {"n": 1, "unknown": 2}])
    with pytest.raises(InvalidValue, match="would erase"):
        await older.update("k", lambda items: items[1:])


@pytest.mark.parametrize("order", [1, -1])
async def test_bystanders_with_the_same_content_hide_no_move(
    client: Client, monkeypatch: pytest.MonkeyPatch, order: int
) -> None:
    monkeypatch.setattr(copies, "CANDIDATES_MAX", 2)
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Account))
    await newer.set_many(stored := {"a": ADA} | {key: {"name": key, "balance": 10} for key in "xyz"})

    async def rename(t: Any) -> None:
        accounts = {key: await t.get(key) for key in list(stored)[::order]}
        t.set("b", replace(accounts["a"], name="ada2"))
        t.delete("a")

    with pytest.raises(InvalidValue, match="'b' looks like a copy from the key 'a'"):
        await older.transact(rename)


async def test_values_without_unknown_fields_are_not_traced(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    typed = client.namespace("exact", serializer=Car)
    await typed.set_many({"a": Car(Old(1.0)), "b": Car(Old(2.0))})
    monkeypatch.delattr(origins, "places_in")
    async with typed.transaction() as t:
        for key, car in zip("ba", (await t.get_many(["a", "b"])).values(), strict=True):
            t.set(key, Car(car.owner))
    assert await typed.update("a", lambda car: car) == Car(Old(2))


@dataclass
class Pet:
    name: str
    age: int


@dataclass
class Owner:
    name: str
    age: int
    pets: dict[str, Pet]


async def test_random_moves_and_copies_keep_each_records_unknown_fields_or_are_refused(client: Client) -> None:
    """Each record has a name of its own, which the newer release may have repeated in a field `twin`."""
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Owner))
    keys, rng, moved_count = ["a", "b", "c"], random.Random(1), 0

    def record(name: str, **more: Any) -> dict[str, Any]:
        return {"name": name, "age": rng.randrange(3), **more} | ({"twin": name} if rng.random() < 0.6 else {})

    def twins_in(values: dict[Any, Any]) -> dict[str, Any]:
        return {x["name"]: x.get("twin") for owner in values.values() for x in (owner, *owner["pets"].values())}

    for _ in range(60):
        stored = {key: record(key, pets={x: record(key + x) for x in "xy"}) for key in keys}
        await newer.set_many(stored)
        moves_owners, moves_pets, is_copied = (rng.random() < 0.4 for _ in range(3))
        try:
            async with older.transaction() as t:
                owners = list((await t.get_many(keys)).values())
                for each in (*owners, *(pet for owner in owners for pet in owner.pets.values())):
                    each.age += rng.randrange(2)
                if moves_pets:
                    (one, x), (other, y) = ((rng.choice(owners).pets, rng.choice("xy")) for _ in range(2))
                    one[x], other[y] = other[y], replace(one[x]) if is_copied and one is not other else one[x]
                for key, owner in zip(keys, rng.sample(owners, 3) if moves_owners else owners, strict=True):
                    t.set(key, replace(owner) if is_copied else owner)
        except InvalidValue:
            assert moves_pets or is_copied, json.dumps(stored)
            assert await newer.get_many(keys) == stored
        else:
            moved_count += moves_owners or moves_pets
            assert twins_in(await newer.get_many(keys)) == twins_in(stored)
    assert moved_count > 5


@dataclass(frozen=True)
class Card:
    title: str
    state: Literal["to do", "done"]
    is_urgent: bool = False
    points: int = 1


@dataclass
class Board:
    todo: dict[str, Card]
    done: dict[str, Card]


BOARD = {"todo": {"7": {"title": "Tea", "state": "to do", "is_urgent": False, "points": 1, "owner": "Ada"}}, "done": {}}


async def change_board(client: Client, change: Callable[[Board], Board], in_transaction: bool) -> Any:
    """Let an older release change the board, and return what a newer one reads."""
    newer, older = (client.namespace("exact", serializer=each) for each in ("json", Board))
    await newer.set("board", BOARD)
    if in_transaction:
        async with older.transaction() as t:
            t.set("board", change(await t.get("board")))
    else:
        await older.update("board", change)
    return await newer.get("board")


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_changed_copy_that_moves_within_its_value_is_refused(client: Client, in_transaction: bool) -> None:
    def finish(board: Board) -> Board:
        board.done["7"] = replace(board.todo.pop("7"), state="done")
        return board

    with pytest.raises(InvalidValue, match="a copy of a nested object"):
        await change_board(client, finish, in_transaction)
    assert await client.namespace("exact", serializer="json").get("board") == BOARD


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_record_that_stays_has_not_moved_to_one_with_its_texts(client: Client, in_transaction: bool) -> None:
    def next_card(board: Board) -> Board:
        board.done["8"] = Card(board.todo["7"].title, "done")  # A parser may share equal texts too.
        return board

    board = await change_board(client, next_card, in_transaction)
    assert (board["todo"], board["done"]["8"]["title"]) == (BOARD["todo"], "Tea")


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_new_record_may_come_while_a_similar_one_goes(client: Client, in_transaction: bool) -> None:
    def next_card(board: Board) -> Board:
        gone = board.todo.pop("7")
        board.done["8"] = Card("Milk", gone.state)
        return board

    milk = {"title": "Milk", "state": "to do", "is_urgent": False, "points": 1}
    assert await change_board(client, next_card, in_transaction) == {"todo": {}, "done": {"8": milk}}
