"""The controls of a lab, as widgets of a notebook."""

from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

from quorumcache.testing.behaviours import BEHAVIOURS
from sim.lab.keys import KEY_KINDS
from sim.lab.lies import DEEDS, deed_of
from sim.lab.live import LiveCluster
from sim.lab.picture import WIDTH, png_of

_SHOWN_SIZE: Final = {"image/png": {"width": WIDTH}}
#: "Run All Cells" scrolls before the outputs exist. This script keeps them in view while they appear.
_SCROLL_SCRIPT: Final = """
setTimeout(() => {
  const outputs = element.closest(".jp-OutputArea");
  if (!outputs) return;
  const observer = new ResizeObserver(() => outputs.scrollIntoView({ block: "nearest" }));
  observer.observe(outputs);
  setTimeout(() => observer.disconnect(), 5000);
}, 100);
"""


class Lab(LiveCluster):
    """Simulated nodes, two writers and a reader. As the last line of a notebook's cell, it shows its controls.

    `inject` takes faults as sentences, and the other methods do the same as the controls. Virtual time passes only
    during an action, and each action ends with a read.

    Without ipywidgets, or in a saved notebook, the lab shows only its picture.

    `base` and further keywords describe the cluster, as for `check`. In a timeline, Ada is client 1, Bob client 2, and
    the reader client 3. Their names work too: Ada, Bob and reader.
    """

    _panel: _Panel | None = None
    _output: Any = None

    def _act(
        self, change: Callable[[], None] = lambda: None, work: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        super()._act(change, work)
        if self._panel is not None:
            self._panel.refresh()
        if self._output is not None:
            self._output.update(self._picture(), metadata=_SHOWN_SIZE, raw=True)

    def _ipython_display_(self) -> None:
        # The picture is an output of its own, because a saved notebook does not keep its widgets.
        display = import_module("IPython.display").display
        if find_spec("ipywidgets") is not None:
            self._panel = self._panel or _Panel(self)
            display(self._panel.box)
        self._output = display(self._picture(), metadata=_SHOWN_SIZE, raw=True, display_id=True)
        if self._panel is not None:
            display({"application/javascript": _SCROLL_SCRIPT, "text/plain": ""}, raw=True)

    def _picture(self) -> dict[str, str]:
        text = f"{self.vote.reason} The reader gets {self.vote.result}{', which is wrong' * self.vote.is_wrong}."
        return {"text/plain": text, "image/png": b64encode(png_of(self)).decode()}


class _Panel:
    def __init__(self, cluster: LiveCluster) -> None:
        import ipywidgets as widgets

        self._cluster = cluster
        self._rows: dict[str, list[Any]] = {}
        for name in cluster.nodes:
            lies = [(f"{name} {deed_of(lie)}", lie) for lie in dict.fromkeys((*DEEDS, *cluster.config.known_lies))]
            lie = widgets.Dropdown(options=lies, value="honest", layout={"width": "188px"})
            stop = widgets.Checkbox(description=f"stop {name}", indent=False, layout={"width": "81px"})
            cut = widgets.Checkbox(description=f"cut off {name}", indent=False, layout={"width": "94px"})
            apart = widgets.Checkbox(description="split", indent=False, layout={"width": "58px"})
            apart.tooltip = f"Split the network, with {name} on Bob's side"
            _on_change(apart, partial(self._move, name))
            for control, action in ((lie, cluster.lie), (stop, cluster.stop), (cut, cluster.cut)):
                _on_change(control, partial(action, name))
            self._rows[name] = [lie, stop, cut, apart]
        kinds = [(key.title, kind) for kind, key in KEY_KINDS.items()]
        self._kind = widgets.Dropdown(options=kinds, layout={"width": "245px"})
        _on_change(self._kind, cluster.use)
        self._verify = widgets.Checkbox(description="verify signatures", indent=False, layout={"width": "150px"})
        _on_change(self._verify, cluster.verify)
        actions = {
            "Write": cluster.write,
            "Two writers collide": cluster.collide,
            "Read": cluster.read,
            "Wait 10 s": cluster.wait,
        }
        buttons = [widgets.Button(description=text, layout={"width": "auto"}) for text in actions]
        for button in buttons:
            button.on_click(lambda clicked: actions[clicked.description]())
        wrapping = {"flex_flow": "row wrap", "max_width": f"{WIDTH}px"}
        nodes = [widgets.HBox(row) for row in self._rows.values()]
        rows = ([self._kind, *buttons, self._verify], nodes)
        self.box = widgets.VBox([widgets.HBox(row, layout=wrapping) for row in rows])
        self.refresh()

    def refresh(self) -> None:
        cluster = self._cluster
        self._kind.value, self._verify.value = cluster.kind, cluster.verifies
        for name, node in cluster.nodes.items():
            lie, stop, cut, apart = self._rows[name]
            apart.value = name in cluster.with_bob
            lie.value, stop.value, cut.value = node.lie, node.is_stopped, node.is_cut
            lie.tooltip = f'The lie "{node.lie}": {BEHAVIOURS[node.lie].lie}' if node.lie in BEHAVIOURS else node.lie

    def _move(self, node: str, is_with_bob: bool) -> None:
        with_bob = set(self._cluster.with_bob)
        if (node in with_bob) != is_with_bob:  # `refresh` sets the ticks too.
            self._cluster.split(with_bob ^ {node})


def _on_change(control: Any, action: Callable[[Any], None]) -> None:
    control.observe(lambda change: action(change.new), "value")
