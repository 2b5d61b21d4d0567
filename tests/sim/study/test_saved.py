"""A saved table keeps its cells, also if a spreadsheet has saved it again."""

import pandas as pd
import pytest

import sim


def test_line_ends_in_keys_come_back(tmp_path):
    table = pd.DataFrame({"key": ["a\r", "\rb", 'c"\r\nd', "e\n"], "field": "007", "id": range(4)})
    sim.save_table(table, tmp_path / "t.csv")
    assert sim.read_table(tmp_path / "t.csv").to_dict() == table.to_dict()


@pytest.mark.parametrize(
    "text",
    [
        'messages,hit\r\n"1,234",0.125\r\n',
        "messages\thit\r1,234\t0.125\r",
        "messages;hit\n1.234;0,125\n",
        'messages,hit\n1.234,"0,125"\n',
        "messages;hit\n1\u202f234;0,125\n",
        "messages;hit\n1'234;0.125\n",
    ],
)
def test_digits_may_be_grouped(tmp_path, text):
    (tmp_path / "t.csv").write_bytes(text.encode())
    assert sim.read_table(tmp_path / "t.csv").to_dict("records") == [{"messages": 1234, "hit": 0.125}]
