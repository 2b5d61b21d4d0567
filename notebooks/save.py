"""Execute the notebooks and save them with their outputs: `make notebooks-save`.

Outputs hold no paths, progress or clock times, so a file changes only with its results. Real processes always differ.
"""

import base64
import io
import re
import sys
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from PIL import Image

FOLDER = Path(__file__).parent
#: A line of sim/base/progress.py, such as "runs: 8 of 32 (25 %), 10 s".
PROGRESS = re.compile(r"(?m)^\w+: [\d,]+\b.*, \d+ s\n")


def save(path: Path) -> None:
    """Execute one notebook from its first cell to its last, and write it back. Raises if a cell fails."""
    notebook = nbformat.read(path, as_version=4)
    metadata = notebook.metadata.copy()
    resources = {"metadata": {"path": FOLDER}}
    NotebookClient(notebook, timeout=300, record_timing=False, coalesce_streams=True, resources=resources).execute()
    notebook.metadata = metadata  # The client adds the version of Python.
    for cell in notebook.cells:
        # A widget needs a kernel, and a frame or a script needs the reader's trust.
        for output in list(cell.get("outputs", ())):
            if output.get("name") == "stderr":
                output.text = PROGRESS.sub("", output.text)
                if not output.text:
                    cell.outputs.remove(output)
            data = output.get("data", {})
            if data.keys() & {"application/vnd.jupyter.widget-view+json", "application/javascript"}:
                cell.outputs.remove(output)
            if data.get("text/html", "").startswith("<iframe"):
                del data["text/html"]
            if "image/png" in data:
                output.data["image/png"] = smaller(output.data["image/png"])
    nbformat.write(notebook, path)


def smaller(picture: str) -> str:
    """Return a PNG in Base64 with 64 colours, which takes a third of the bytes."""
    data = io.BytesIO()
    image = Image.open(io.BytesIO(base64.b64decode(picture))).convert("RGB")
    image.quantize(64, dither=Image.Dither.NONE).save(data, "png", optimize=True)
    return base64.b64encode(data.getvalue()).decode("ascii")


if __name__ == "__main__":
    for each in [Path(name) for name in sys.argv[1:]] or sorted(FOLDER.glob("*.ipynb")):
        print(each.name, flush=True)
        save(each)
