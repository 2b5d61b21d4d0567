"""Redis's libraries for scripts give the same results as in Redis. The expected values are from redis-server 7.0."""

from typing import Any

import pytest

from quorumcache.redis_store.errors import ErrorReply
from tests.gateway.redis.lua.lua import run


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("bit.band(255, '0x1f', 7), bit.bor(1, 2^31), bit.bxor(5, 3), bit.bnot(0)", [7, -2147483647, 6, -1]),
        ("bit.lshift(1, 33), bit.rshift(-1, 28), bit.arshift(-256, 4), bit.tobit(2^40 + 2.5)", [2, 15, -16, 2]),
        ("bit.rol(0x80000001, 1), bit.ror(1, 1), bit.bswap(0x01020304)", [3, -2147483648, 67305985]),
        ("bit.tohex(255), bit.tohex(-2, -4), bit.tohex(1, 0)", [b"000000ff", b"FFFE", b""]),
        (
            "struct.pack('>HbI3', 258, -1, 7), struct.pack('<!4 b i x', 1, 2)",
            [b"\x01\x02\xff\x00\x00\x07", b"\x01\x00\x00\x00\x02\x00\x00\x00\x00"],
        ),
        (
            "struct.pack('>fd', 1.5, -2), struct.pack('sc2c0', 'a', 'bcd', 12)",
            [b"?\xc0\x00\x00\xc0\x00\x00\x00\x00\x00\x00\x00", b"a\x00bc12"],
        ),
        (r"struct.unpack('>hBc0s', '\255\254\2abcd\0')", [-2, b"ab", b"cd", 9]),
        ("struct.unpack('dLc0', struct.pack('dLc0', 7, 2, 'ab'))", [7, b"ab", 19]),
        ("struct.size('!bd'), struct.unpack('B', 'abc', 3)", [16, 99, 4]),
        ("cmsgpack.pack(1, -33, 2^32, true, nil)", [b"\x01\xd0\xdf\xcf\x00\x00\x00\x01\x00\x00\x00\x00\xc3\xc0"]),
        (
            r"cmsgpack.pack(1.5, 0.1, 1 / 0, '\200')",
            [b"\xca?\xc0\x00\x00\xcb?\xb9\x99\x99\x99\x99\x99\x9a\xca\x7f\x80\x00\x00\xa1\xc8"],
        ),
        (
            "cmsgpack.pack({}, {1, {a = 2}}, {[2] = 1}, type), #cmsgpack.pack(('x'):rep(40))",
            [b"\x90\x92\x01\x81\xa1a\x02\x81\x02\x01\xc0", 42],
        ),
        (r"cmsgpack.unpack(cmsgpack.pack({1, 'two', {'\200'}}, 2^53))", [[1, b"two", [b"\xc8"]], 9007199254740992]),
        (r"cmsgpack.unpack('\147\1\192\3')[3], cmsgpack.unpack('\129\161a\2').a", [3, 2]),
        (r"cmsgpack.unpack_one('\1\2\3', 1)", [2, 2]),
        (r"cmsgpack.unpack_limit('\1\2\3', 5)", [-1, 1, 2, 3]),
        ("string.match('bull:my-queue:17:x', '^(%w+):([a-z-]+):(%d+):(.*)$')", [b"bull", b"my-queue", b"17", b"x"]),
        ("#string.gsub(('ab '):rep(9000), '%S+', 'x'), ('a-b'):rep(9000):find('-b-+*', 1, true)", [18000]),
        (
            "redis.error_reply('one').err, redis.error_reply('-MY words').err, redis.replicate_commands()",
            [b"ERR one", b"MY words", 1],
        ),
        (
            "pcall(function() return missing end)",
            [None, b"user_script:1: Script attempted to access nonexistent global variable 'missing'"],
        ),
        ("pcall(function() created = 1 end)", [None, b"user_script:1: Attempt to modify a readonly table"]),
    ],
)
def test_results_match_redis(values: str, expected: list[Any]) -> None:
    assert run(b"return {%b}" % values.encode(), [], [], list) == expected


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        ("bit.band({})", "number expected"),
        ("struct.pack('q')", "invalid format option 'q'"),
        ("struct.unpack('i', 'a')", "too short"),
        (r"cmsgpack.unpack('\146\1')", "Missing bytes"),
        (r"cmsgpack.unpack('\129\192\1')", "Bad data"),
        (r"cmsgpack.unpack('\212\1\1')", "Bad data"),
        (r"cmsgpack.unpack(('\145'):rep(500) .. '\1')", "stack limit"),
    ],
)
def test_bad_arguments_are_errors_with_a_line(call: str, problem: str) -> None:
    with pytest.raises(ErrorReply, match=f"ERR user_script:2: .*{problem}.* on @user_script:2"):
        run(b"\n" + call.encode(), [], [], list)


def test_a_script_sees_replies_in_resp2() -> None:
    reply = [{b"field": 1.5}, {b"member"}, None, "OK"]
    assert run(b"return redis.call('x')", [], [], lambda words: reply) == [[b"field", b"1.5"], [b"member"], None, "OK"]
