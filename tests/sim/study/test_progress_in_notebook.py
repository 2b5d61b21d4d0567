"""A long job leaves one line of progress in a notebook."""

import nbformat
import pytest
from nbclient import NotebookClient

CELL = """
import threading
from sim.base import progress

with progress.shown("runs", 9, every_s=0.01) as tell:
    for done in range(1, 10):
        tell(done, "")
        threading.Event().wait(0.05)
"""


@pytest.mark.slow
def test_each_line_replaces_the_previous_one():
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(CELL)])
    NotebookClient(notebook, timeout=120, coalesce_streams=True).execute()
    (output,) = notebook.cells[0].outputs
    (line,) = output.text.strip().splitlines()
    assert line.startswith("runs: 9 of 9 (100 %)")
