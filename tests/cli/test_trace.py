"""`replay` reads traces in common formats. If the columns are unclear, it refuses the file and names the line."""

import bz2
import gzip
import lzma
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest

from quorumcache.cli.trace import TraceOperation, TraceRequest, read_trace
from quorumcache.errors import Misuse

TWO = [TraceRequest("a", 68), TraceRequest("b", 7454)]


@pytest.mark.parametrize(
    "text",
    [
        "1 a 68\n2 b 7454\n",
        "sep=,\ntime,key,size\n1,a,68\n2,b,7454\n",
        "1,a,68\n2,b,7454\n\n\n",
        "1;a;68;\n2;b;7454;\n;;;\n",
        "1|a|68\n2|b|7454\n",
        "1\ta\t68\r\n2\tb\t7454",
        "Timestamp, Object_ID, Size\n1, a, 68\n2, b, 7454",
        "Time,Key,Size (bytes)\n1,a,68\n2,b,7.454E+03\n",
        'Export of March\n\nid,cacheKey,size_bytes,note\n1,a,68,x\n2,b,"7,454",\n',
        "\tkey\tsize\n0\ta\t68,0\n1\tb\t7 454\n",
        "\t1\ta\t68\n\t2\tb\t7454\n",
        'size,client,key\n68.0,x,a\n7454.0,y,"b"\n',
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_columns_are_recognised_whatever_separates_them(tmp_path: Path, text: str, encoding: str) -> None:
    path = tmp_path / "trace"
    path.write_bytes(text.encode(encoding))
    assert read_trace(path) == TWO


@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress, zstd.compress])
def test_a_compressed_trace_is_recognised_by_its_content(tmp_path: Path, pack: Callable[[bytes], bytes]) -> None:
    path = tmp_path / "trace"
    path.write_bytes(pack(b"1 a 68\n2 b 7454\n"))
    assert read_trace(path) == TWO


def test_with_columns_key_a_key_may_contain_separators(tmp_path: Path) -> None:
    """With `--columns key`, each line is one key, also if it contains spaces or commas."""
    path = tmp_path / "trace"
    path.write_text("user:7\ncart 12\nsearch?q=shoes,red\ncart 12\n")
    with pytest.raises(Misuse, match=r"line 2: 2 parts with spaces.*--columns key"):
        read_trace(path)
    assert [request.key for request in read_trace(path, columns="key")] == [
        "user:7",
        "cart 12",
        "search?q=shoes,red",
        "cart 12",
    ]
    path.write_text("user|7\n")
    assert read_trace(path) == [TraceRequest("user|7")]
    path.write_text("0\n1\n0\n")
    assert read_trace(path, 2) == [TraceRequest("0"), TraceRequest("1")]


def test_the_traces_of_twitter_name_an_operation_and_may_have_commas_in_keys(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    path.write_text("0,nz:u:2,6,419,2,get,0\n9,a,b,3,48,2,set,3600\n17,nz:u:2,6,0,2,delete,0\n")
    assert read_trace(path) == [
        TraceRequest("nz:u:2", 419),
        TraceRequest("a,b", 48, TraceOperation.SET),
        TraceRequest("nz:u:2", 0, TraceOperation.DELETE),
    ]


def test_the_user_can_name_columns_that_are_not_recognised(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    path.write_text("a 68\nb 7454\n")
    with pytest.raises(Misuse, match="line 1: 2 parts"):
        read_trace(path)
    assert read_trace(path, columns="key,size") == TWO
    for columns, told in (("key,colour", "'colour' is not one of"), ("time,size", "names the key once")):
        with pytest.raises(Misuse, match=told):
            read_trace(path, columns=columns)


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (b"", "is empty"),
        (b"\n\n", "is empty"),
        (b"time,key,size\n", "no requests"),
        (b"1 2 3\n1 2 3\n1 2\n", "line 3: 2 columns, but the trace has 3"),
        (b"0,get,123\n1,set,124\n", "3 parts with commas.*--columns"),
        (b"user:1,6,100\nuser:2,6,100\n", "3 parts with commas.*--columns"),
        (b"1 2 big\n", "line 1: 'big' is not a size"),
        (b"1 2 -3\n", "'-3' is not a size"),
        (b"0,k,1,1,1,get,0\n" * 2 + b"0,k,1,1,1,shout,0\n", "line 3: 'shout' is not an operation"),
        (b"x" * 5000, "more than 4000 characters"),
        (b"x" * 1001, "1 to 1000 bytes"),
        (lzma.compress(b"1\n" * 1000)[:-20], "cannot be read"),
        (gzip.compress(b"1\n" * 1000, mtime=0)[:-20], "cannot be read"),
        (b"caf\xe9\n", "line 1 is not UTF-8"),
        (b"key,size\ncaf\xe9,1\n", "line 2 is not UTF-8"),
        (b"key;size\na;2.000\n", "line 2: '2.000' can be a number with decimals, or one with thousands"),
        (b"key,Size (KB)\na,2\n", "'Size .KB.' may be the size"),
        (b"key,size,bytes\na,2,3\n", "'size' and 'bytes' can be the size"),
        (b"id,url\n1,a\n", "'id' and 'url' can be the key"),
        (b"a\0b\n", "save the file as UTF-8"),
        (b"\x28\xb5\x2f\xfd" + b"x" * 9, "cannot be read"),
    ],
)
def test_a_bad_file_is_refused_with_the_cause(tmp_path: Path, data: bytes, told: str) -> None:
    path = tmp_path / "trace"
    path.write_bytes(data)
    with pytest.raises(Misuse, match=told):
        read_trace(path)


@pytest.mark.parametrize(
    ("header", "columns", "told"),
    [
        ("id,key,op_type", "", "Key: 'key'. Size: none, so 128 bytes. Operation: 'op_type'. Ignored: 'id'."),
        ("n,key,kind", "", "Key: 'key'. Size: none, so 128 bytes. Operation: 'kind'. Ignored: 'n'."),
        ("nr,wer,was", "-,key,op", "Key: 'wer'. Size: none, so 128 bytes. Operation: 'was'. Ignored: 'nr'."),
    ],
)
def test_the_user_learns_which_columns_are_used(tmp_path: Path, header: str, columns: str, told: str) -> None:
    path, said = tmp_path / "trace", list[str]()
    path.write_text(f"{header}\n1,a,set\n")
    assert read_trace(path, columns=columns, tell=said.append) == [TraceRequest("a", operation=TraceOperation.SET)]
    assert said == [told]


def test_a_line_of_cachelib_stands_for_op_count_requests(tmp_path):
    (path := tmp_path / "trace").write_text("key,op,size,op_count\nz,GET,8,0\na,GET_LEASE,8,9\nb,SET_LEASE,8,\n")
    assert read_trace(path) == [TraceRequest("a", 8)] * 9 + [TraceRequest("b", 8, TraceOperation.SET)]
    assert len(read_trace(path, 4)) == 4
    assert len(read_trace(path, columns="key,op,size,-")) == 3


@pytest.mark.parametrize("count", ["-1", "many", "9" * 18])
def test_an_impossible_op_count_names_its_line(tmp_path, count):
    (path := tmp_path / "trace").write_text(f"key,op_count\na,{count}\n")
    with pytest.raises(Misuse, match=r"line 2: .* requests"):
        read_trace(path)
