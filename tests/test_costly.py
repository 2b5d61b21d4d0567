"""The list of costly tests stays up to date."""

from pathlib import Path

from tests.support.costly import costly_tests

ROOT = Path(__file__).parents[1]


def test_each_line_names_a_test_that_exists() -> None:
    for line in costly_tests():
        path, _, name = line.partition("[")[0].partition("::")
        assert f"def {name}(" in (ROOT / path).read_text(encoding="utf-8") or not name, line
