"""Two calls that a function can tell apart never share a result, and equal calls always do."""

import abc
import asyncio
import cmath
import copy
import dataclasses
import enum
import functools
import logging
import math
import sqlite3
import sys
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import flask
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from frozendict import frozendict
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from scipy import sparse

from quorumcache import Misuse
from quorumcache.client.loaders.function_keys import FunctionKeys, Known
from tests.support.slow_rows import Row, calmly, two_clients

_ZONES = (None, UTC, timezone(timedelta(hours=1)), timezone(timedelta(hours=1), "CET"))
_ZONES += (ZoneInfo("Europe/Berlin"), ZoneInfo("Africa/Lagos"))
_TIMES = [datetime(2024, 1, 2, 9, tzinfo=zone, fold=fold) for zone in _ZONES for fold in (0, 1)]
_NUMBERS = [1, 1.0, True, Decimal(1), Decimal("1.0"), np.uint8(1), np.int64(1), 0.0, -0.0]
_LENGTHS = [timedelta(1), pd.Timedelta(days=1), pd.Timedelta(days=1, nanoseconds=1)]
_SCALARS = [None, "None", "1", b"1", *_NUMBERS, *_TIMES, *_LENGTHS]


def _frames() -> list[Any]:
    days = pd.date_range("2024", periods=2)
    columns = [
        *([1, 2], [1.0, 2.0], [1, math.nan], pd.array([1, None]), np.array([1, None]), np.array([1, pd.NA])),
        *(pd.Categorical(["a", "a"], categories=list(names)) for names in ("a", "ab", "ba")),
        *(pd.arrays.ArrowExtensionArray(pa.DictionaryArray.from_arrays([0, 0], list(names))) for names in ("a", "ab")),
        *(days.tz_localize(zone) for zone in ("Europe/Berlin", "Africa/Lagos")),
    ]
    indexes = [None, days, pd.DatetimeIndex(list(days)), pd.MultiIndex.from_arrays([[1, 1, 2], [1, 2, 3]])[:2]]
    indexes.append(indexes[-1].remove_unused_levels())
    frames = [pd.DataFrame({"a": column}).iloc[:rows] for column in columns for rows in (0, 2)]
    frames += [pd.DataFrame({"a": [1, 2]}, index=index) for index in indexes]
    for unit in ("m", "km"):
        frames.append(pd.DataFrame({"a": [1, 2]}))
        frames[-1].attrs["unit"] = unit
    return frames


_ARRAYS = [np.arange(4, dtype=kind)[part] for kind in ("i8", "i1", "f8") for part in (np.s_[:0], np.s_[::2], np.s_[:2])]


def _other_tables() -> list[Any]:
    words = ["a", "b"]
    kinds = (pl.String, pl.Categorical, pl.Enum(words), pl.Enum([*words, "c"]))
    columns = [pl.Series("a", words, dtype=kind) for kind in kinds]
    columns += [pl.Series(name, cells) for name in "ab" for cells in ([1, 2], [2, 1], [1, None], [[1], []], [[], [1]])]
    columns += [pl.Series("a", [0.0, cell]) for cell in (None, math.nan, 0.0, -0.0)]
    columns += [pl.Series("a", [moment] * 2) for moment in _TIMES[-4::2]]
    columns += [column[:1] for column in columns]
    tables = [column.to_frame().to_arrow() for column in columns]
    tables += [tables[0].replace_schema_metadata({"unit": unit}) for unit in ("m", "km")]
    matrices = [
        kind(np.array(cells, dtype))
        for kind in (sparse.csr_array, sparse.csr_matrix, sparse.coo_array, sparse.lil_array)
        for cells in ([[0, 1]], [[1, 0]], [[0, 2]], [[0, 1, 0]], [[0], [1]])
        for dtype in ("i8", "f8")
    ]
    return [*columns, *map(pl.DataFrame, columns), *tables, tables[0].to_batches()[0], *matrices]


@dataclasses.dataclass(frozen=True)
class Config:
    rate: Any
    seed: int = dataclasses.field(default=0, compare=False, repr=False)
    scale: dataclasses.InitVar[int] = 1

    def __post_init__(self, scale: int) -> None:
        object.__setattr__(self, "factor", scale)

    @functools.cached_property
    def connection(self) -> object:
        return object()


@dataclasses.dataclass(frozen=True, slots=True)
class Other:
    rate: Any


_MANY = [f"category {number}" for number in range(200)]
_DTYPES = [
    *map(np.dtype, ("i8", ">i8", "f4", "U2", "U3", "M8[s]", "M8[ms]", "i1,i8", [("a", "i1")], [("b", "i1")])),
    *(np.dtype("i1,i8", align=True), np.dtype("i8", metadata={"unit": "m"})),
    *(pd.Int64Dtype(), pd.StringDtype("python"), pd.StringDtype("pyarrow"), pd.DatetimeTZDtype("s", "UTC")),
    *(pd.CategoricalDtype(names) for names in (None, [], _MANY, [*_MANY[:100], "other", *_MANY[101:]])),
    *(pl.Enum(_MANY), pl.Enum([*_MANY[:100], "other", *_MANY[101:]]), pl.List(pl.Int8), pl.List(pl.Int16), pl.Int8),
    *(pa.int64(), pa.list_(pa.int8()), pa.list_(pa.int16()), pd.ArrowDtype(pa.int64())),
]
_RECORDS = [Config(1), Config(1.0), Config(1, seed=1), Config(1, scale=2), Other(1), Other((1,)), Other([1])]
_RECORDS += [frozendict(a=1, b=2), frozendict(b=2, a=1), {"a": 1, "b": 2}]
_SCALARS += _DTYPES + _RECORDS
_TABLES = [*_frames(), *(frame["a"] for frame in _frames()), *_ARRAYS, *_other_tables()]


def seen_in(value: Any) -> str:
    """Return all that a function can learn about `value`."""
    if isinstance(value, pd.DataFrame | pd.Series):
        column = value if value.ndim == 1 else value["a"]
        is_arrow = isinstance(column.dtype, pd.ArrowDtype)
        categories = column.array.__arrow_array__().combine_chunks().dictionary.to_pylist() if is_arrow else None
        labels = list(value.index), getattr(value.index, "freq", None), getattr(value.index, "levels", None)
        return repr((value.ndim, list(column), column.dtype, categories, labels, value.attrs))
    if isinstance(value, pl.DataFrame | pl.Series):
        return repr((type(value), pl.DataFrame(value).schema, pl.DataFrame(value).rows()))
    if isinstance(value, pa.Table | pa.RecordBatch):
        return repr((type(value), value.schema, value.to_pylist()))
    if sparse.issparse(value):
        return repr((type(value), value.dtype, value.toarray()))
    if isinstance(value, np.dtype | pd.api.extensions.ExtensionDtype):
        hidden = [getattr(value, name, None) for name in ("metadata", "storage", "categories")]
        return repr((value, [list(each) if isinstance(each, pd.Index) else each for each in hidden]))
    if isinstance(value, Config | Other):
        return f"{type(value)}{[seen_in(getattr(value, name, None)) for name in ('rate', 'seed', 'factor')]}"
    if isinstance(value, dict | list | tuple):
        return f"{type(value)}{[seen_in(each) for each in (value.items() if isinstance(value, dict) else value)]}"
    return repr(value)


def place_of(value: Any, template: str | None = None) -> tuple[Any, bytes]:
    return FunctionKeys(load, template, Known()).place_of((value,), {})[:2]


def load(value: Any) -> None: ...


@pytest.mark.parametrize(
    ("template", "values"), [(None, _SCALARS + _TABLES), ("k:{value}", [None, "None", *_TIMES, *_TABLES])]
)
def test_only_arguments_that_look_the_same_share_a_result(template: str | None, values: list[Any]) -> None:
    seen: dict[Any, str] = {}
    for value in values:
        assert seen.setdefault(place_of(value, template), seen_in(value)) == seen_in(value)
        assert place_of(copy.deepcopy(value), template) == place_of(value, template)


def _nestings(leaves: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(leaves, max_size=2)
    dicts = st.dictionaries(st.sampled_from("ab"), leaves)
    return lists | lists.map(tuple) | dicts | dicts.map(frozendict) | leaves.map(Config) | leaves.map(Other)


@settings(max_examples=60)
@given(st.lists(st.sampled_from(_SCALARS + _TABLES), min_size=2, max_size=2), st.data())
def test_only_containers_that_look_the_same_share_a_result(leaves: list[Any], data: Any) -> None:
    values = data.draw(st.lists(st.recursive(st.sampled_from(leaves), _nestings, max_leaves=3), min_size=8, max_size=8))
    seen: dict[Any, str] = {}
    for value in values:
        assert seen.setdefault(place_of(value), seen_in(value)) == seen_in(value)
        assert place_of(copy.deepcopy(value)) == place_of(value)


@pytest.mark.parametrize("value", [7, "a", None, [1, [2]], {"a": 1, "b": 2}, {1, 2}, _TIMES[2], _TIMES[-2], np.eye(2)])
def test_an_equal_call_has_the_same_label(value: Any) -> None:
    assert place_of(value) == place_of(copy.deepcopy(value))


@pytest.mark.parametrize("pair", [([1], (1,)), ({1}, frozenset({1})), (7, np.int8(7)), ({1: 1, 2: 2}, {2: 2, 1: 1})])
def test_one_invalidation_reaches_the_results_of_equal_arguments(pair: tuple[Any, Any]) -> None:
    (key, label), (same_key, other_label) = map(place_of, pair)
    assert key == same_key
    assert label != other_label


def test_equal_content_has_one_key_however_it_lies_in_memory() -> None:
    frame = pl.DataFrame({"a": ["x", "y", None], "b": pl.Series([*"xyz"], dtype=pl.Categorical)})
    fresh = pl.DataFrame({"a": ["y", None], "b": pl.Series([*"yz"], dtype=pl.Categorical)})
    table = frame.to_arrow().select(["a"])
    (used := Config(1)).connection  # noqa: B018
    for one, other in (
        (frame[1:], fresh),
        (pl.concat([frame[1:2], frame[2:]], rechunk=False), fresh),
        (pa.concat_tables([table[1:2], table[2:]]), fresh.to_arrow().select(["a"])),
        (used, Config(1)),
    ):
        assert place_of(one) == place_of(other)


def test_the_order_of_a_sparse_matrixs_entries_changes_its_label_and_not_its_key() -> None:
    """A function can see that order, as in `edges.data`."""
    one, other = place_of(sparse.csr_array(([2, 1], [1, 0], [0, 2]))), place_of(sparse.csr_array([[1, 2]]))
    assert one[0] == other[0]
    assert one[1] != other[1]


@pytest.mark.parametrize("template", [None, "k:{value}"])
@pytest.mark.parametrize("value", [pl.LazyFrame({"a": [1]}), pl.Series([object()]), Other(pl.LazyFrame()), pl.col("a")])
def test_a_lazy_frame_or_a_table_of_objects_is_refused(value: Any, template: str | None) -> None:
    with pytest.raises(Misuse, match="key"):
        place_of(value, template)


def test_a_dataclass_that_can_change_is_refused_with_advice() -> None:
    with pytest.raises(Misuse, match="frozen=True"):
        place_of(dataclasses.make_dataclass("Tenant", [])())


def test_two_local_classes_of_one_name_share_no_result() -> None:
    def create(rate, limit):
        @dataclasses.dataclass(frozen=True)
        class Tax:
            most = limit

            def of(self, price):
                return min(price * rate, Tax.most)

        return FunctionKeys(lambda: Tax().of(1), None, Known()).place_of((), {})[:2], place_of(Tax()), place_of(Tax)

    for one, same, *others in zip(create(1, 5), create(1, 5), create(2, 5), create(1, 6), strict=True):
        assert one == same
        assert one not in others


def _local_classes(part: Any) -> list[Any]:
    class Holds:
        held = part

    class Hides:
        _held = part

    class Captures:
        def get(self):
            return part

    class Defaults:
        def get(self, *, held=part):
            return held

    class Remembers:
        @functools.cached_property
        def held(self):
            return part

    class Choice(enum.Enum):
        ONE = enum.member(part)

    made = [type("Made", (), {"held": part}), enum.Enum("Made", {"ONE": enum.member(part)}).ONE]
    return [Holds, Hides, Captures, Defaults, Remembers, Choice.ONE, *made]


def _scaling(rate: int) -> Any:
    return lambda price: price * rate


@pytest.mark.parametrize(
    "parts",
    [
        *((1, 2), ([1], (1,)), (np.ones(2), np.zeros(2)), (math.sin, math.cos), (_scaling(1), _scaling(2))),
        (_local_classes(1)[0], _local_classes(2)[0]),
    ],
)
def test_local_classes_share_a_result_only_if_their_parts_do(parts: tuple[Any, Any]) -> None:
    for one, same, other in zip(*map(_local_classes, (parts[0], *parts)), strict=True):
        assert place_of(one) == place_of(same) != place_of(other)


def test_a_local_class_with_any_other_object_has_its_own_results() -> None:
    for one, other in zip(*(_local_classes(object.__new__(flask.Flask)) for _ in range(2)), strict=True):
        assert place_of(one) == place_of(one) != place_of(other)
        assert place_of(one)[0] == place_of(other)[0]


def test_a_local_record_counts_by_its_annotations_and_may_name_itself() -> None:
    def create(kind):
        @dataclasses.dataclass(frozen=True, slots=True)
        class Node(abc.ABC):
            value: kind
            children: list[Any] = dataclasses.field(default_factory=list)

            def copy(self):
                return Node(self.value, super().__repr__())

        class Pair(NamedTuple):
            value: kind

        class Name(enum.StrEnum):
            OWN = kind.__name__

        return place_of(Node(1)), place_of(Pair), place_of(Name.OWN)

    for one, same, other in zip(create(int), create(int), create(str), strict=True):
        assert one == same != other


def test_a_class_of_a_script_has_one_name_in_its_workers_and_importers(monkeypatch: pytest.MonkeyPatch) -> None:
    places = set()
    for name in ("__main__", "__mp_main__", "job"):
        monkeypatch.setitem(sys.modules, name, script := ModuleType(name))
        script.__file__ = "/srv/job.py"
        exec("import enum\nclass Region(enum.Enum):\n EU = 1\nSize = enum.Enum('Size', 'S')", vars(script))
        places.add((place_of(script.Region.EU), place_of(script.Region), place_of(script.Size.S)[0]))
    assert len(places) == 1


def test_a_line_that_leaves_its_try_block_changes_the_code() -> None:
    hashes = set()
    for body in (" return a[1]\n except KeyError: return 0", "except KeyError: return 0\n else: return a[1]"):
        exec(f"def load(rows):\n try:\n  a = rows[0]\n {body}", scope := {})
        hashes.add(FunctionKeys(scope["load"], None, Known()).place_of(([],), {}).label)
    assert len(hashes) == 2


# --- outer variables ---


def check(program):
    async def with_clients(cluster):
        await program(*await two_clients(cluster))

    calmly(with_clients)


def test_an_outer_object_is_refused_at_decoration_or_at_the_first_call() -> None:
    async def program(client, _):
        tenant = SimpleNamespace(name="acme")
        database = sqlite3.connect(":memory:")  # It can be called.
        database.close()
        for function in (
            lambda: database,
            lambda: tenant.name,
            lambda get=tenant.__repr__: get(),
            lambda t=tenant: t.name,
        ):
            with pytest.raises(Misuse, match="give cached"):
                await client.cached(function)()
        assert await client.cached(lambda: tenant.name, key=f"name:{tenant.name}")() == "acme"
        assert await client.cached(lambda: tenant.name, version=1)() == "acme"
        early = client.cached(lambda: later.name)
        later = tenant
        with pytest.raises(Misuse, match="outer variable later"):
            await early()

    check(program)


def test_workers_share_hits_beside_clients_loggers_functions_and_their_own_state() -> None:
    loads = []

    def throttled(function, state):
        @functools.wraps(function)
        async def call(*args):
            state.count += 1
            return await function(*args)

        return call

    def create(client, now=datetime.now):
        log, root, kind, connection = logging.getLogger("shop"), math.sqrt, Row, None

        async def user(number):
            nonlocal connection
            connection = connection or kind()
            log.debug("%s", (client, now(UTC), root(number)))
            return await asyncio.sleep(0, next(iter(loads[:0]), None) or loads.append(number))

        return client.cached(throttled(user, SimpleNamespace(count=0)))

    async def program(*clients):
        users = [create(each) for each in clients]
        keys = {user.key_of(7) for user in users}
        for user in users * 2:
            await user(7)
            await asyncio.sleep(1)
        assert (len(keys), loads) == (1, [7])

    check(program)


def test_a_variable_that_is_bound_again_gets_its_own_result_under_the_same_key() -> None:
    async def program(client, _):
        language = "en"

        @client.cached
        async def greeting():
            return await asyncio.sleep(1) or language

        key = greeting.key_of()
        running = asyncio.ensure_future(greeting())
        await asyncio.sleep(0.5)
        language = "de"
        assert await running == "de"
        language = "en"
        assert await greeting() == "en", "the result of the other value was stored"
        language = "de"
        assert (await greeting(), greeting.key_of()) == ("de", key)
        assert await greeting.proof() is not None

    check(program)


def test_another_array_as_a_default_or_an_outer_variable_gives_another_label() -> None:
    def score(weights):
        exec("def score(w=weights): ...", scope := {"weights": weights})
        return scope["score"], lambda: weights

    for one, same, other in zip(*map(score, (np.ones(2), np.ones(2), np.zeros(2))), strict=True):
        first, second, third = (FunctionKeys(f, None, Known()).place_of((), {})[:2] for f in (one, same, other))
        assert first == second != third


def test_another_module_or_zone_as_an_outer_variable_gives_another_label() -> None:
    def place_with(backend):
        return FunctionKeys(lambda: backend, None, Known()).place_of((), {})[:2]

    values = [math, cmath, *_ZONES]
    assert len({place_with(value) for value in values * 2}) == len(values)


def test_a_proxy_outside_its_request_is_refused_with_advice() -> None:
    app = flask.current_app
    with pytest.raises(Misuse, match="outer variable app"):
        FunctionKeys(lambda: app.name, None, Known()).check_closure()


def test_callers_with_different_labels_share_no_run() -> None:
    async def inbox(user):
        return await asyncio.sleep(1, "please log in" if user is None else f"the mail of {user}")

    async def program(client, _):
        cached = client.cached(inbox, key="inbox:{user}")
        expected = ["the mail of None", "please log in"]
        assert await asyncio.gather(cached("None"), cached(None)) == expected
        assert [await cached("None"), await cached(None)] == expected

    check(program)


def test_clear_of_a_template_leaves_the_longer_keys_that_no_loader_has_stored() -> None:
    async def program(cluster):
        client, other = await two_clients(cluster, "exact")
        user = client.cached(lambda name: name, key="user:{name}")
        await asyncio.gather(user(7), user("a:b"), client.set("user:8", "primed"), client.set("user:7:cart", ["tea"]))
        async with other.lock("user:7:import", ttl=60):
            assert await user.clear() == 3
            assert set((await client.scan()).keys) == {"user:7:cart", "user:7:import"}

    calmly(program)


# --- the serializer "annotation" ---


def test_an_annotation_chooses_the_serializer_for_an_array_or_a_frame() -> None:
    async def array(n: int) -> NDArray[np.float64] | None:
        return np.ones(n)

    async def frame(n: int) -> pd.DataFrame:
        return pd.DataFrame({"a": range(n)})

    async def series(n: int) -> pd.Series: ...

    async def arrays(n: int) -> dict[str, np.ndarray]: ...

    async def program(client, _):
        for function in (array, frame):
            cached = client.cached(function, serializer="annotation")
            assert len(await cached(3)) == 3
            assert await cached.proof(3) is not None
        for function in (series, arrays):
            with pytest.raises(Misuse, match="which JSON cannot hold"):
                client.cached(function, serializer="annotation")

    check(program)


def test_an_annotation_may_name_later_classes_and_any_class_of_plain_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shop", shop := ModuleType("shop"))  # It is still being imported.
    shop.Order = dataclasses.make_dataclass("Order", [("item", "Item")], module="shop")

    async def order() -> shop.Order:
        return shop.Order(shop.Item(1))

    async def item() -> shop.Item:
        return shop.Item(1)

    async def rows() -> dict[str, Iterable[object]]:
        return {"a": [1]}

    async def anything() -> object:
        return 1

    async def program(client, _):
        functions = [client.cached(each, serializer="annotation") for each in (order, item, rows, anything)]
        shop.Item = dataclasses.make_dataclass("Item", [("number", int)], module="shop")
        for function in functions:
            assert await function() == await function()
            assert await function.proof() is not None

    check(program)
