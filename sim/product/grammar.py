"""Draws random Redis commands from templates.

In a template, `a|b` is a choice, `[a b]` may be left out, and `{a b}` comes one to six times. A lower-case word stands
for one of its `VOCABULARY`. A template may begin with marks:

- `!`: never garble this command. To garble is to drop, repeat or change one word at random. The garbled command could
  wait forever, or its reply could depend on time or chance.
- `8`: Redis 7.0 lacks the command or answers differently, so it is compared with Redis 8 only.
"""

import re
from random import Random

_BIG = "9223372036854775807"
_BAD_INTEGERS = f"{_BIG} -{_BIG} 9223372036854775808 1.5 01 +1 x ''"
#: Around the limits of 64 bits, for times in seconds and in milliseconds.
_FAR_TIMES = (
    "9007199254740991 -9999999999999999 9223372036854775 9223372036854776 -9223372036854775 -9223372036854776 "
    f"9223370399119966 9223372036854770000 {_BIG} -9223372036854775808"
)
_ALL_KEYS = "s1 s2 h1 h2 t1 t2 l1 l2 z1 z2 x1 none"
_MEMBER_NAMES = "a b c d e f g h ab abc 1 2 10"
_IDS = " ".join(f"{ms}-{sequence}" for ms in (1, 2) for sequence in range(7))
_ID_MAX = "18446744073709551615-18446744073709551615"

#: Name -> the usual words, and the rare ones. '' is the empty word.
VOCABULARY = {
    "key": (_ALL_KEYS, _ALL_KEYS),
    "string": ("s1 s2", _ALL_KEYS),
    "hash": ("h1 h2", _ALL_KEYS),
    "set": ("t1 t2", _ALL_KEYS),
    "list": ("l1 l2", _ALL_KEYS),
    "zset": ("z1 z2", _ALL_KEYS),
    "places": ("G1 G1 G2", "s1 h1 none"),
    "stream": ("x1 x1 x1 x2", _ALL_KEYS),
    # These keys have no other use, because the bytes of a HyperLogLog may differ.
    "hll": ("p1 p2 p3", "p4"),
    "name": (_MEMBER_NAMES, "'' \0 a\0 \xff \xff\xff " + "long" * 20),
    "value": ("1 -7 2.5 text a b", f"'' {_BIG} \0\xff \xc1qr\x01 \xc1qc\x01 " + "long" * 300),
    "index": ("0 0 1 2 3 7 -1 -1 -2 -5", f"100 -100 {_BAD_INTEGERS}"),
    "count": ("1 1 2 3 5", f"0 0 -1 100 {_BAD_INTEGERS}"),
    "number": ("0 1 -1 5 127 128 -129 70000", _BAD_INTEGERS),
    "decimal": ("1 -2 0.5 1.25 1e3", "inf nan x '' .5 5."),
    "score": ("0 1 1 2 3 -1 2.5", "inf -inf +inf nan 1e400 x '' .5 1_0"),
    "oddscore": ("0.1 1e-7 1e-6 1e21 1.5e300 123456.789 1700000000.1234567 7e15 5e18 5e-324 0.00012345", "1e-400"),
    "bound": ("-inf +inf 0 1 2 3 (1 (2 (0", "(inf (-inf ( '' nan x [1 -0"),
    "lex": ("- + - + [a (a [c (e [ab", "[ ( a '' +a [\xff"),
    "timeout": ("0.001", "-1 x ''"),
    "seconds": ("100000 200000", f"0 -1 x {_BIG}"),
    "millis": ("300000000 400000000", f"0 -1 x {_BIG}"),
    "at": ("4000000000 4000100000 4000200000", f"1 0 -1 x {_BIG}"),
    "atmillis": ("4000000000000 4000100000000", "1 0 -1 x"),
    "fartime": (_FAR_TIMES, "9223372036854775808"),
    "longitude": ("13.361389 13.4 15.087269 0 -0.0001 179.99 -179.99 100", "-180 181 x nan"),
    "latitude": ("38.115556 38.1 37.502669 0 0.0001 -60 70", "-85.05112878 86 x inf"),
    "size": ("0 10 200 200 5000 12000", "100000 -1 x"),
    "unit": ("km km KM m mi ft", "yards"),
    "letters": ("ohmytext mynewtext abcabba cbabac bacabacab aaaa b", "'' " + "long" * 300),
    "bit": ("0 1", "2 -1 x"),
    "offset": ("0 1 7 8 13 30 100", "-1 4294967296 x"),
    "width": ("u1 u4 u8 i8 i5 i16 u63 i64", "u64 i0 i65 x"),
    "id": (_IDS, f"0 1 2 - + $ > x 1- 1-x 01-01 '' {_ID_MAX} 18446744073709551616"),
    "start": ("- - 0 1 2 1-2 (1-2 (1", f"+ (- ( x ({_ID_MAX}"),
    "end": ("+ + 1 2 2-2 (2-2 (2", "- (+ (0-0 x"),
    "group": ("g1 g1 g1 g2", "'' g"),
    "consumer": ("c1 c2", "c ''"),
    "idle": ("0 0 0 900000000", "-1 x"),
    "pattern": ("* a* ? [a-c]* *1", "[^a] \\a"),
}

TEMPLATES = {
    "strings": """
        SET string value [NX|XX] [GET] [KEEPTTL]
        ! SET string value [NX|XX] [EX seconds] [PXAT atmillis]
        ! SETEX string seconds value
        ! PSETEX string millis value
        ! GETEX string [PERSIST]
        !8 GETEX string [PX millis] [EXAT at]
        GET|GETDEL|STRLEN|INCR|DECR string
        SETNX|GETSET|APPEND string value
        INCRBY|DECRBY string number
        ! INCRBYFLOAT F1|F2 decimal
        GETRANGE|SUBSTR string index index
        ! SETRANGE string 0|2|20|-1|X value
        MSET|MSETNX string value [string value]
        MGET {key}
        ! SET string value EX|PX|EXAT|PXAT fartime
        MSET s1 letters s2 letters
        LCS string string [LEN]
        LCS string string IDX [MINMATCHLEN count] [WITHMATCHLEN] [LEN]
    """,
    "keys": """
        MSET string value
        RPUSH|SADD key {name}
        HSET|ZADD key 1 name
        DEL|UNLINK|EXISTS|TOUCH key [key]
        TYPE|PERSIST key
        TTL|PTTL|EXPIRETIME|PEXPIRETIME key
        ! EXPIRE key seconds [NX|XX]
        ! PEXPIRE key millis [NX|XX]
        ! EXPIREAT key at [NX|XX|GT|LT] [XX|GT|BAD]
        ! PEXPIREAT key atmillis [NX|XX|GT|LT]
        ! EXPIRE|PEXPIRE|EXPIREAT|PEXPIREAT key fartime
        ! RENAME|RENAMENX key key
        ! COPY key key [REPLACE]
        KEYS pattern
    """,
    "hashes": """
        HSET|HMSET hash {name value}
        HSETNX hash name value
        HGET|HEXISTS|HSTRLEN hash name
        HMGET|HDEL hash {name}
        HGETALL|HKEYS|HVALS|HLEN hash
        HINCRBY hash name number
        ! HINCRBYFLOAT hash F decimal
        ! HRANDFIELD hash 0|1000|X [WITHVALUES]
        ! HSCAN hash 0 [MATCH pattern] COUNT 1000
        !8 HSCAN hash 0 COUNT 1000 NOVALUES
        !8 HEXPIRE hash seconds [NX|XX] FIELDS 2 name name
        !8 HPEXPIRE hash millis FIELDS 1 name
        !8 HEXPIREAT hash at [NX|XX|GT|LT] FIELDS 2 name name
        !8 HPEXPIREAT hash atmillis [NX|XX|GT|LT] FIELDS 1 name
        8 HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST hash FIELDS 2 name name
    """,
    "sets": """
        SADD set {name}
        SADD|SREM|SMISMEMBER set {name}
        SISMEMBER set name
        SMEMBERS|SCARD set
        SMOVE set set name
        SUNION|SINTER|SDIFF set [set] [set]
        SUNIONSTORE|SINTERSTORE|SDIFFSTORE set set [set]
        SINTERCARD 2 set set [LIMIT count]
        ! SPOP set 0|0|1000|-1|X
        ! SRANDMEMBER set 0|1000|X
        ! SSCAN set 0 [MATCH pattern] COUNT 1000
    """,
    "lists": """
        LPUSH|RPUSH list {name name}
        LPUSH|RPUSH list {name name}
        LPUSHX|RPUSHX list {value}
        LPOP|RPOP list [count]
        LLEN list
        LRANGE list 0 -1
        LRANGE|LRANGE|LTRIM list index index
        LINDEX list index
        LSET list 0|1|7|-1|-5|100|X name
        LREM list index name
        LINSERT list BEFORE|AFTER name value
        LPOS list name [RANK index] [COUNT count] [MAXLEN count]
        LMOVE list list LEFT|RIGHT LEFT|RIGHT
        RPOPLPUSH list list
        LMPOP 2 list list LEFT|RIGHT [COUNT count]
        ! BLPOP|BRPOP list [list] timeout
        ! BLMOVE list list LEFT|RIGHT LEFT|RIGHT timeout
        ! BRPOPLPUSH list list timeout
        ! BLMPOP timeout 2 list list LEFT|RIGHT [COUNT count]
    """,
    "sorted sets": """
        ZADD zset {score name}
        ZADD zset {1|2|3|4 name 0|-1|2.5 name}
        ZADD zset [NX|XX] [GT|LT] [CH] {score name}
        ZADD zset [NX|XX] [GT|LT] INCR score name
        8 ZADD zset [INCR] oddscore name
        ZINCRBY zset score name
        ZREM|ZMSCORE zset {name}
        ZCARD zset
        ZSCORE|ZRANK|ZREVRANK zset name
        8 ZRANK|ZREVRANK zset name WITHSCORE
        ZRANGE zset 0 -1 WITHSCORES
        ZRANGE|ZREVRANGE zset index index [REV] [WITHSCORES]
        ZRANGE zset bound bound BYSCORE [REV] [LIMIT count index] [WITHSCORES]
        ZRANGEBYSCORE|ZREVRANGEBYSCORE zset bound bound [WITHSCORES] [LIMIT count index]
        ZRANGESTORE Z3 zset index index [BYSCORE] [REV]
        ZCOUNT|ZREMRANGEBYSCORE zset bound bound
        ZREMRANGEBYRANK zset index index
        ! ZADD LEX {0 name}
        ! ZRANGE LEX lex lex BYLEX [REV] [LIMIT count index]
        ! ZRANGEBYLEX|ZREVRANGEBYLEX LEX lex lex [LIMIT count index]
        ! ZLEXCOUNT|ZREMRANGEBYLEX LEX lex lex
        ZPOPMIN|ZPOPMAX zset|Z3 [count]
        ZMPOP 2 zset zset MIN|MAX [COUNT count]
        ! BZPOPMIN|BZPOPMAX zset [zset] timeout
        ! BZMPOP timeout 2 zset zset MIN|MAX [COUNT count]
        ZUNION|ZINTER 2 zset zset|set [WEIGHTS score score] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]
        ZDIFF 2 zset|set zset [WITHSCORES]
        ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE zset|Z3 2 zset zset|set [AGGREGATE MIN|MAX]
        ZINTERCARD 2 zset zset|set [LIMIT count]
        SADD set {name}
        ! ZRANDMEMBER zset 0|1000|X [WITHSCORES]
        !8 ZSCAN LEX 0 [MATCH pattern] COUNT 1000
    """,
    "streams": """
        XADD stream 1-* name name
        XADD stream 1-*|1-*|1-*|2-* {name name}
        XADD stream [NOMKSTREAM] [MAXLEN count] 1-*|2-*|id name name
        XTRIM stream MAXLEN [=] count [LIMIT count]
        XTRIM stream MINID 1-1|id
        XDEL stream id [id]
        XLEN stream
        XRANGE stream start end [COUNT count]
        XREVRANGE stream end start [COUNT count]
        8 XSETID stream 1-9|id [ENTRIESADDED 0|100|-1] [MAXDELETEDID id]
        8 XREAD [COUNT count] STREAMS stream id|+
        ! XREAD [BLOCK 1] STREAMS x1 x2 0|1-2|$ 0|$
        XGROUP CREATE stream group 0|0|$|id [MKSTREAM] [ENTRIESREAD count]
        XGROUP CREATE stream group 0 MKSTREAM
        XGROUP SETID stream group 0|$|id [ENTRIESREAD count]
        XGROUP DESTROY stream g2
        8 XGROUP CREATECONSUMER|DELCONSUMER stream group consumer
        XREADGROUP GROUP group consumer [COUNT count] STREAMS stream >|>|0|1-2
        ! XREADGROUP GROUP group consumer [BLOCK 1] [NOACK] STREAMS x1 x2 > >|0
        XACK stream group {id}
        XPENDING stream group
        ! XPENDING stream group [IDLE idle] start end count [consumer]
        ! XCLAIM stream group consumer idle {id} [IDLE 5000000] [RETRYCOUNT 0|7|X] [FORCE] [JUSTID] [LASTID id]
        ! XAUTOCLAIM stream group consumer idle start [COUNT count] [JUSTID]
        8 XINFO STREAM stream [FULL] [COUNT count]
        8 XINFO GROUPS stream
        8 XINFO CONSUMERS stream group
    """,
    "bitmaps": """
        SET string value
        GET string
        SETBIT string offset bit
        GETBIT string offset
        BITCOUNT string [0|1|-2 0|5|-1|-9 BIT|BYTE]
        8 BITCOUNT string index [index] [BIT|BYTE]
        BITPOS string bit [0|1|-2] [0|5|-1|-9]
        8 BITPOS string bit index index [BIT|BYTE]
        BITOP AND|OR|XOR|NOT string string [string]
        BITFIELD string [OVERFLOW WRAP|SAT|FAIL] SET|INCRBY width offset|#1 number [GET width offset]
        BITFIELD_RO string [GET width offset|#2] [SET width offset number]
    """,
    "hyperloglog": """
        ! PFADD hll [value] [id]
        ! PFADD hll {name id}
        ! PFCOUNT|PFMERGE hll [hll] [key]
    """,
    "geo": """
        GEOADD places [NX|XX] [CH] {longitude latitude name}
        GEOADD places {longitude latitude name}
        GEOPOS|GEOHASH places {name}
        GEODIST places name name [unit]
        ! GEOSEARCH places FROMLONLAT longitude latitude BYRADIUS size unit [WITHCOORD] [WITHDIST] [WITHHASH]
        ! GEOSEARCH places FROMMEMBER name BYBOX size size unit [WITHCOORD] [WITHDIST] [WITHHASH] [ANY]
        ! GEOSEARCH places [FROMMEMBER name] [FROMLONLAT 14 38] [BYBOX 900 size KM] [BYRADIUS size MI] ASC|DESC WITHDIST
        ! GEOSEARCH places FROMLONLAT longitude latitude BYRADIUS size unit [DESC] COUNT count WITHDIST
        ! GEORADIUS|GEORADIUS_RO places longitude latitude size unit [WITHDIST] [STORE|STOREDIST NEAR]
        ! GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO places name size unit [WITHHASH] [STORE NEAR]
        ! GEOSEARCHSTORE NEAR places FROMMEMBER name BYRADIUS size unit [STOREDIST]
        ! ZCARD|DEL NEAR
        ! ZSCORE G1|G2 name
    """,
    "sort": """
        RPUSH list {1|2|3|10|-1|2.5}
        SADD set {1|2|3|10}
        ZADD zset score 1|2|3|10
        ! MSET W1|W2|W3|W10 1|2|3|-4|2.5
        ! HSET O1|O2|O3 F 1|2|3|X
        ! SORT|SORT_RO list|set|zset [BY W*|O*->F] [LIMIT 0|1|-1|50 0|2|-1] [GET #|W*|O*->F|O*|W] [GET #] [ASC|DESC]
        ! SORT l1|l2|z1 [BY NOSORT] [DESC] [LIMIT 0|1 2|-1] [GET W*] STORE SORTED
        ! SORT list|set|zset [ALPHA] [DESC] [LIMIT 1|X 2]
        LRANGE SORTED 0 -1
    """,
}
_RARE = 0.08
_GARBLED = 0.12


def templates(groups: list[str], *, is_redis_8: bool) -> list[str]:
    """Return the templates of `groups`.

    Unless `is_redis_8`, all get the mark `!`, because older servers check arguments in another order.
    """
    found = []
    for line in (line.strip() for group in groups for line in TEMPLATES[group].strip().splitlines()):
        text = line.lstrip("!8 ")
        marks = line.removesuffix(text)
        if is_redis_8 or "8" not in marks:
            found.append(text if is_redis_8 and "!" not in marks else f"!{text}")
    return found


def draw_command(draw: Random, template: str) -> list[bytes]:
    """Return the words of one command."""
    text = re.sub(r"\[(.*?)\]", lambda part: draw.choice(("", part[1])), template.removeprefix("!"))
    text = re.sub(r"\{(.*?)\}", lambda part: f"{part[1]} " * draw.randint(1, 6), text)
    words = [_word(draw, draw.choice(choices.split("|"))) for choices in text.split()]
    if not template.startswith("!") and draw.random() < _GARBLED:
        at = draw.randint(2, len(words))
        old = b"".join(words[at : at + 1])
        words[at : at + 1] = draw.choice(([], [old.lower() or b"x"], [old or b"x"] * 2, [b"x"], [b"0"], [b"-1"]))
    return words


def _word(draw: Random, name: str) -> bytes:
    if name in VOCABULARY:
        name = draw.choice(VOCABULARY[name][draw.random() < _RARE].split(" "))
    return b"" if name == "''" else name.encode("latin-1")
