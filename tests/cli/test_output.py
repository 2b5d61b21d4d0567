"""A command writes all its bytes, even if standard output takes only some at a time."""

import io

from quorumcache.cli.output import write_whole


class Narrow(io.BytesIO):
    def write(self, data: bytes) -> int:
        return super().write(data[:3])


def test_a_short_write_is_continued() -> None:
    write_whole(out := Narrow(), b"a large value")
    assert out.getvalue() == b"a large value"
