"""The notebooks teach in the same way, and are saved with their outputs, so that readers see the pictures.

`make notebooks` executes the notebooks, and asserts what their text claims. notebooks.toml has these assertions.
"""

import json
import re
import tomllib
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[2] / "notebooks"
CHECKS = tomllib.loads(Path(__file__).with_name("notebooks.toml").read_text(encoding="utf-8"))
BYTES_MAX = 200_000
#: JupyterLab shows so many characters beside its list of files.
LINE_CHARS_MAX = 92
each_notebook = pytest.mark.parametrize("path", sorted(FOLDER.glob("*.ipynb")), ids=lambda path: path.stem)


@each_notebook
def test_notebooks_are_saved_with_outputs(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    cells = [cell for cell in json.loads(text)["cells"] if cell["cell_type"] == "code"]
    outputs = [output for cell in cells for output in cell["outputs"]]
    hint = "run `make notebooks-save`"
    assert [cell["execution_count"] for cell in cells] == list(range(1, len(cells) + 1)), hint
    drawing = [cell for cell in cells if re.search(r"\.plot\w*\(|subplots\(|\n(lab|grade)$", "".join(cell["source"]))]
    assert drawing
    assert all(any("image/png" in output.get("data", {}) for output in cell["outputs"]) for cell in drawing), hint
    assert not [output for output in outputs if output["output_type"] == "error" or output.get("name") == "stderr"], (
        hint
    )
    assert len(text) <= BYTES_MAX, "make the notebook's pictures smaller or fewer"


@each_notebook
def test_a_notebook_has_a_question_one_cell_to_change_and_an_exercise(path: Path) -> None:
    cells = json.loads(path.read_text(encoding="utf-8"))["cells"]
    question = cells[0]["source"][0].removeprefix("# ").strip()
    assert question.endswith("?")
    assert question in (FOLDER.parent / "docs" / "simulator/notebooks.md").read_text(encoding="utf-8")
    assert sum(cell["metadata"].get("tags") == ["parameters"] for cell in cells) == 1
    assert cells[-1]["source"][0] == "## Exercise\n"
    texts = "".join(line for cell in cells if cell["cell_type"] == "markdown" for line in cell["source"])
    assert [link for link in re.findall(r"\]\(([^)#]+)", texts) if not (FOLDER / link).exists()] == []


@each_notebook
def test_no_line_of_code_runs_off_a_screen_of_1200_pixels(path: Path) -> None:
    cells = [cell for cell in json.loads(path.read_text(encoding="utf-8"))["cells"] if cell["cell_type"] == "code"]
    assert [line for cell in cells for line in cell["source"] if len(line.rstrip()) > LINE_CHARS_MAX] == []


@each_notebook
def test_no_cell_fails_on_purpose_or_hides_its_progress(path: Path) -> None:
    """A reader may change or add anything, and still has to see the results."""
    cells = [cell for cell in json.loads(path.read_text(encoding="utf-8"))["cells"] if cell["cell_type"] == "code"]
    assert [line for cell in cells for line in cell["source"] if re.search(r"\bassert|Assertion|progress=", line)] == []


@each_notebook
def test_each_suggested_value_is_tried(path: Path) -> None:
    cells = json.loads(path.read_text(encoding="utf-8"))["cells"]
    (source,) = ("".join(cell["source"]) for cell in cells if cell["metadata"].get("tags") == ["parameters"])
    comments = " ".join(re.findall(r"#(.*)", source))
    texts = " ".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown")
    checks = CHECKS[path.stem]
    tried = [re.sub(r"#.*", "", source), checks["exercise"], *checks["invited"]]
    tried += [edit["new"] for edit in checks.get("edits", ())]
    values = re.findall(r'"[^"]+"|(?<![\w.])\d+(?:\.\d+)?', comments)
    for value in values:
        assert any(re.search(rf"= {re.escape(value)}(?![\d.])", each) for each in tried), value
    for code in re.findall(r"(?:Try|Set) `(.+?)`", texts):
        assert any(code in each for each in tried), code


def execute(name: str, change: str | None, *checks: str, edit: tuple[str, str] = ("", "")) -> None:
    """Run a notebook with `change` in place of its cell to change, and then `checks`. Raises if a cell fails.

    `edit` is a text of another cell, and its replacement.
    """
    import nbformat
    from nbclient import NotebookClient

    notebook = nbformat.read(FOLDER / f"{name}.ipynb", as_version=4)
    (changed,) = (cell for cell in notebook.cells if cell.metadata.get("tags") == ["parameters"])
    changed.source = change or changed.source
    for cell in notebook.cells:
        cell.source = cell.source.replace(*edit)
    notebook.cells += map(nbformat.v4.new_code_cell, checks)
    NotebookClient(notebook, timeout=300).execute()


@pytest.mark.slow
@pytest.mark.timeout(600)
@each_notebook
def test_the_text_is_true(path: Path) -> None:
    execute(path.stem, None, CHECKS[path.stem]["claims"])


@pytest.mark.slow
@pytest.mark.timeout(600)
@each_notebook
def test_the_answer_to_the_exercise_is_true(path: Path) -> None:
    checks = CHECKS[path.stem]
    execute(path.stem, checks["exercise"], checks["claims"], checks["answer"])


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "change"), [(name, x) for name, checks in CHECKS.items() for x in checks["invited"]])
def test_the_text_is_true_with_a_suggested_value(name: str, change: str) -> None:
    execute(name, change, CHECKS[name]["claims"])


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "edit"), [(name, x) for name, own in CHECKS.items() for x in own.get("edits", ())])
def test_a_suggested_edit_has_the_result_that_the_text_says(name: str, edit: dict[str, str]) -> None:
    execute(name, None, edit["answer"], edit=(edit["old"], edit["new"]))
