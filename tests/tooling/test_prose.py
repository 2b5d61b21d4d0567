"""The check of texts finds names of missing files, in each kind of file."""

from pathlib import Path

import pytest

from tests.support.prose import findings, main


def test_only_a_missing_file_is_a_finding() -> None:
    assert list(findings("See `wire/merkle.py` and core/merkle.py.")) == ["there is no file wire/merkle.py"]


@pytest.mark.parametrize(
    ("name", "source", "status"),
    [
        ("docstring.py", '"""See gone.py."""', 1),
        ("comment.py", "# See\n# gone.py.\n", 1),
        ("message.py", 'raise ValueError(f"start {name} gone.py")', 1),
        ("page.md", "| See gone.py. |", 1),
        ("code.md", "```\ngone.py\n```", 0),
        ("book.ipynb", '{"cells": [{"cell_type": "markdown", "source": ["See gone.py."]}]}', 1),
    ],
)
def test_texts_are_read_and_code_is_not(tmp_path: Path, name: str, source: str, status: int) -> None:
    (tmp_path / name).write_text(source)
    assert main([str(tmp_path / name)]) == status
