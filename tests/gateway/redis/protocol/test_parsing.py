"""The gateway reads Redis requests correctly wherever the data is split, and limits their size.

See docs/gateways/redis.md.
"""

import random

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumcache.gateway.redis.protocol.encoding import Push, Several, encode
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.parsing import (
    ARGUMENT_BYTES_MAX,
    ARGUMENTS_MAX,
    COMMAND_BYTES_MAX,
    DECLARED_MAX,
    LINE_BYTES_MAX,
    Oversized,
    ProtocolViolation,
    RequestParser,
    split_line,
)
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.globs import Glob

arguments = st.lists(st.binary(max_size=20) | st.just(b"\r\n") | st.just(b"*3\r\n$1\r\n"), min_size=1, max_size=5)


def parsed(chunks: list[bytes]) -> list[list[bytes]]:
    requests, found = RequestParser(), []
    for chunk in chunks:
        requests.feed(chunk)
        while (request := requests.next()) is not None:
            found.append(request)
    return found


def cut(data: bytes, places: list[int]) -> list[bytes]:
    ends = sorted({place % (len(data) + 1) for place in places})
    return [data[a:b] for a, b in zip([0, *ends], [*ends, len(data)], strict=True) if b > a]


@given(st.lists(arguments, max_size=6), st.lists(st.integers(0, 10_000), max_size=12))
def test_requests_come_out_as_they_went_in_however_they_are_cut(sent: list[list[bytes]], places: list[int]) -> None:
    data = b"".join(hiredis.pack_command(tuple(request)) for request in sent)
    assert parsed(cut(data, places)) == sent
    assert parsed([bytes((byte,)) for byte in data]) == sent


@given(st.binary(max_size=60), st.lists(st.integers(0, 60), max_size=5))
def test_any_bytes_give_the_same_requests_or_the_same_error_however_they_are_cut(
    data: bytes, places: list[int]
) -> None:
    def result(chunks: list[bytes]) -> object:
        found: list[object] = []
        try:
            requests = RequestParser()
            for chunk in chunks:
                requests.feed(chunk)
                while (request := requests.next()) is not None:
                    found.append(request)
        except ProtocolViolation as error:
            found.append(str(error))
        return found

    assert result(cut(data, places)) == result([data])


@pytest.mark.parametrize(
    "data",
    [
        b"*%d\r\n" % (DECLARED_MAX + 1),
        b"*1000000000000\r\n",
        b"*x\r\n",
        b"*1" + b"0" * 40,
        b"*1\r\n:1\r\n",
        b"*1\r\n*1\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$%d\r\n" % (DECLARED_MAX + 1),
        b"*1\r\n$1_0\r\n",
        b"*1\r\n$3\r\nabcde",
        b"a" * (LINE_BYTES_MAX + 1),
        b'set "a\r\n',
        b"set 'a'b\r\n",
    ],
)
def test_a_malformed_request_is_an_error_at_once(data: bytes) -> None:
    with pytest.raises(ProtocolViolation):
        parsed([data])


def test_a_header_of_a_few_bytes_takes_no_memory() -> None:
    """A command that announces a large size uses no memory before its data arrives."""
    requests = RequestParser()
    requests.feed(b"*%d\r\n$%d\r\n" % (ARGUMENTS_MAX, ARGUMENT_BYTES_MAX))
    assert requests.next() is None
    assert requests.held_bytes < 1000


@pytest.mark.parametrize(("count", "size"), [(1, 30 << 20), (30, 1 << 20), (ARGUMENTS_MAX + 1, 0)])
def test_an_oversized_request_is_dropped_and_the_next_one_is_parsed(count: int, size: int) -> None:
    data = b"*%d\r\n" % count + b"$%d\r\n%b\r\n" % (size, bytes(size)) * count + b"PING\r\n"
    requests, found = RequestParser(), []
    for at in range(0, len(data), 99_991):
        requests.feed(data[at : at + 99_991])
        found += iter(requests.next, None)
        assert requests.held_bytes < COMMAND_BYTES_MAX + ARGUMENT_BYTES_MAX
    assert type(found[0]) is Oversized
    assert found[1:] == [[b"PING"]]


def test_lines_are_split_as_people_type_them() -> None:
    assert parsed([b"PING\r\n\r\n  get  a\n*1\r\n$4\r\nPING\r\nping\n"]) == [
        [b"PING"],
        [b"get", b"a"],
        [b"PING"],
        [b"ping"],
    ]
    assert split_line(b'set "a b" \'c"\\\'d\' "\\x41\\n\\q" ""') == [b"set", b"a b", b"c\"'d", b"A\nq", b""]


reply = st.recursive(
    st.none() | st.integers(-(2**63), 2**63 - 1) | st.binary(max_size=10) | st.sampled_from(["OK", "PONG"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.binary(max_size=5), inner, max_size=3),
    max_leaves=8,
)


def as_read(value: object, resp3: bool) -> object:
    """Return `value` as hiredis reads it from a reply."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, list):
        return [as_read(item, resp3) for item in value]
    if isinstance(value, dict):
        if resp3:
            return {key: as_read(item, True) for key, item in value.items()}
        return [part for key, item in value.items() for part in (key, as_read(item, False))]
    return value


@given(reply, st.booleans())
def test_replies_are_what_hiredis_reads(value: object, resp3: bool) -> None:
    out: list[bytes] = []
    encode(out, value, resp3)
    reader = hiredis.Reader()
    reader.feed(b"".join(out))
    assert reader.gets() == as_read(value, resp3)
    assert not reader.has_data()


def test_errors_pushes_sets_and_numbers_are_encoded_as_the_protocol_has_them() -> None:
    def both(value: object) -> tuple[bytes, bytes]:
        made = []
        for resp3 in (False, True):
            out: list[bytes] = []
            encode(out, value, resp3)
            made.append(b"".join(out))
        return made[0], made[1]

    assert both(ErrorReply("ERR a\r\nb")) == (b"-ERR a  b\r\n",) * 2
    assert both(Push([b"a"])) == (b"*1\r\n$1\r\na\r\n", b">1\r\n$1\r\na\r\n")
    assert both(Several([1, None])) == (b":1\r\n$-1\r\n", b":1\r\n_\r\n")
    assert both({b"b", b"a"}) == (b"*2\r\n$1\r\na\r\n$1\r\nb\r\n", b"~2\r\n$1\r\na\r\n$1\r\nb\r\n")
    assert both(1.5) == (b"$3\r\n1.5\r\n", b",1.5\r\n")
    assert both(True) == (b":1\r\n", b"#t\r\n")


@pytest.mark.parametrize(
    ("pattern", "fits", "not_fits"),
    [
        (b"*", [b"", b"abc"], []),
        (b"h?llo", [b"hello", b"h\xffllo"], [b"hllo", b"heello"]),
        (b"h*llo", [b"hllo", b"heeeello"], [b"hell"]),
        (b"h[ae]llo", [b"hello", b"hallo"], [b"hillo"]),
        (b"h[^e]llo", [b"hallo"], [b"hello"]),
        (b"h[a-c]llo", [b"hbllo"], [b"hdllo"]),
        (b"h\\*llo", [b"h*llo"], [b"hello"]),
        (b"a*b*c", [b"abc", b"aXbYbc"], [b"aXbY"]),
        (b"[", [], [b"["]),
    ],
)
def test_patterns_fit_as_in_redis(pattern: bytes, fits: list[bytes], not_fits: list[bytes]) -> None:
    glob = Glob(pattern)
    assert [text for text in fits + not_fits if glob.matches(text)] == fits
    assert all(text.startswith(glob.prefix) for text in fits)


def test_a_hostile_pattern_ends() -> None:
    """A pattern with many `*` is matched in a short time."""
    assert not Glob(b"a*" * 500 + b"b").matches(b"a" * 1000)


@given(st.integers(-(2**70), 2**70))
def test_integers_are_those_of_64_bits(number: int) -> None:
    word = b"%d" % number
    if -(2**63) <= number < 2**63:
        assert integer(word) == number
    else:
        with pytest.raises(ErrorReply):
            integer(word)


@pytest.mark.parametrize("word", [b"", b"-", b"1.0", b" 1", b"+1", b"01", b"1_0", b"-0", "٣".encode()])
def test_integers_are_parsed_as_strictly_as_in_redis(word: bytes) -> None:
    """Only texts that Redis accepts as integers are integers."""
    with pytest.raises(ErrorReply, match="not an integer"):
        integer(word)


_PIECES = (
    *(b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n", b"*2\r\n$3\r\nget\r\n$2\r\nb\n\r\n") * 6,
    *(b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(key), key) for key in (b"", b"\r\n", b"k" * 1024, b"k" * 1025)),
    *(b"*2\r\n$3\r\nGET\r\n$%b\r\na\r\n" % length for length in (b"01", b"0", b"2", b"21", b"-1", b"3000000")),
    *(b"*2\r\n$3\r\nSET\r\n$1\r\na\r\n", b"*3\r\n$3\r\nGET\r\n$1\r\na\r\n", b"*1\r\n", b"$20\r\n", b"GET a\r\n"),
)


def test_runs_of_gets_are_parsed_as_single_requests_are() -> None:
    def parsed(chunks: list[bytes], count_max: int) -> list[object]:
        requests, seen = RequestParser(), list[object]()
        try:
            for chunk in chunks:
                requests.feed(chunk)
                while not requests.is_empty:
                    if count_max and (keys := requests.next_gets(count_max)):
                        assert len(keys) <= count_max
                        runs.append(len(keys))
                        seen += [[b"GET", key] for key in keys]
                    elif (request := requests.next()) is None:
                        break
                    else:
                        seen.append([request[0].upper(), *request[1:]])
                seen.append(requests.held_bytes)
        except ProtocolViolation as error:
            seen.append(str(error))
        return seen

    draw, runs = random.Random(1), list[int]()
    for _ in range(2000):
        data = b"".join(draw.choices(_PIECES, k=draw.randint(1, 8)))
        cuts = sorted(draw.randrange(len(data)) for _ in range(draw.choice((0, 1, 4))))
        chunks = [data[low:high] for low, high in zip([0, *cuts], [*cuts, len(data)], strict=True) if low < high]
        assert parsed(chunks, draw.choice((1, 3, 128))) == parsed(chunks, 0), chunks
    assert len(runs) > 500
    assert max(runs) > 3
