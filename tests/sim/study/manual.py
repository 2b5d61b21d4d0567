"""Finds the Python examples in the manual."""

import re
from pathlib import Path
from typing import Final

DOCS: Final = Path(__file__).resolve().parents[3] / "docs"


def examples_of(place: str) -> list[str]:
    """Return the examples of a page, or of one section, as in "reference/simulator.md: Figures"."""
    page, _, heading = place.partition(": ")
    text = (DOCS / page).read_text(encoding="utf-8")
    if heading:
        text = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    examples = re.findall(r"(?ms)^```python\n(.*?)^```$", text)
    assert examples, place
    return examples
