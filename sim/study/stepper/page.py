"""Puts the steps of a run, the style and the script into one HTML file."""

from base64 import b64encode
from hashlib import sha256
from html import escape
from importlib.resources import files
from string import Template

import msgspec

from sim.study.stepper.steps import Story


def html_of(story: Story) -> str:
    """Return the page for `story`.

    Texts of the run appear only as JSON, and the script shows them as text. The page's policy lets the browser run no
    other script and load nothing.
    """
    frame, style, script = (_read(name) for name in ("page.html", "page.css", "page.js"))
    # "</script" or "<!--" in a key would otherwise change where the browser ends the JSON.
    data = msgspec.json.encode(story).decode().replace("<", "\\u003c")
    policy = f"default-src 'none'; img-src data:; style-src {_hash(style)}; script-src {_hash(script)}"
    return Template(frame).substitute(policy=policy, style=style, script=script, data=data)


class Stepper:
    """The page as the output of a notebook's cell. Its frame has no access to the notebook."""

    def __init__(self, story: Story) -> None:
        self._story = story

    def __repr__(self) -> str:
        return f"Run this cell in Jupyter to go through its {len(self._story.steps)} steps."

    def _repr_html_(self) -> str:
        return (
            '<iframe title="The steps of the run" sandbox="allow-scripts" style="width:100%;height:520px;border:0" '
            f'srcdoc="{escape(html_of(self._story))}"></iframe>'
        )


def _read(name: str) -> str:
    return files("sim.study.stepper").joinpath(name).read_text(encoding="utf-8")


def _hash(text: str) -> str:
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
