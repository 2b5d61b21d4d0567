"""The controls of a live cluster, as widgets of a notebook."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from html import escape
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from quorumcache.testing.behaviours import BEHAVIOURS
from sim.product.lab.live import KEY_KINDS, LiveCluster
from sim.product.lab.picture import png_of, state_of


class Lab(LiveCluster):
    """Four simulated nodes, two writers and a reader. As the last line of a notebook's cell, it shows its controls.

    The methods do the same as the controls. Virtual time passes only during an action, and each action ends with a
    read. Without ipywidgets, or in a saved notebook, the lab shows only its picture.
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
            self._output.update(self._picture(), raw=True)

    def _ipython_display_(self) -> None:
        # The picture is an output of its own, because a saved notebook does not keep its widgets.
        display = import_module("IPython.display").display
        if find_spec("ipywidgets") is not None:
            self._panel = self._panel or _Panel(self)
            display(self._panel.box)
        self._output = display(self._picture(), raw=True, display_id=True)

    def _picture(self) -> dict[str, str]:
        text = f"<a lab whose reader gets {self.calls[-1].result}>"
        return {"text/plain": text, "image/png": b64encode(png_of(self)).decode()}


class _Panel:
    def __init__(self, cluster: LiveCluster) -> None:
        import ipywidgets as widgets

        self._cluster = cluster
        self._rows: dict[str, list[Any]] = {}
        for name in cluster.nodes:
            stop = widgets.Checkbox(description=f"stop {name}", indent=False, layout={"width": "80px"})
            cut = widgets.Checkbox(description=f"cut off {name}", indent=False, layout={"width": "95px"})
            lie = widgets.Dropdown(options=list(BEHAVIOURS), value="honest", layout={"width": "170px"})
            for control, action in ((stop, cluster.stop), (cut, cluster.cut), (lie, cluster.lie)):
                _on_change(control, partial(action, name))
            self._rows[name] = [stop, cut, lie, widgets.HTML(layout={"margin": "2px 14px"})]
        kinds = [(f"{kind}: {rule}", kind) for kind, rule in KEY_KINDS.items()]
        self._kind = widgets.Dropdown(options=kinds, layout={"width": "210px"})
        _on_change(self._kind, cluster.use)
        actions = {
            "Write": cluster.write,
            "Two writers collide": cluster.collide,
            "Read": cluster.read,
            "Wait 10 s": cluster.wait,
        }
        buttons = [widgets.Button(description=text, layout={"width": "auto"}) for text in actions]
        for button in buttons:
            button.on_click(lambda clicked: actions[clicked.description]())
        self._result = widgets.HTML()
        rows = [
            widgets.HBox(row, layout={"flex_flow": "row wrap"})
            for row in ([self._kind, *buttons], *self._rows.values())
        ]
        self.box = widgets.VBox([*rows, self._result])
        self.refresh()

    def refresh(self) -> None:
        cluster = self._cluster
        self._kind.value = cluster.kind
        for name, node in cluster.nodes.items():
            stop, cut, lie, text = self._rows[name]
            stop.value, cut.value, lie.value = node.is_stopped, node.is_cut, node.lie
            lie.tooltip = f"The lie of {name}: {BEHAVIOURS[node.lie].lie}"
            text.value = f"{name} holds <b>{escape(node.holds)}</b> ({state_of(node)})"
        last = cluster.calls[-1]
        lines = [f"The reader gets <b>{escape(last.result)}</b> after {last.latency_ms:,.1f} ms."]
        writes = [call for call in cluster.calls if call.kind == "write"]
        if writes and writes[-1].has_failed:
            lines.append(f"The last write raised {writes[-1].result}.")
        if sum(node.lie != "honest" for node in cluster.nodes.values()) > 1:
            lines.append("More than one node lies, so nothing is promised.")
        self._result.value = " ".join(lines)


def _on_change(control: Any, action: Callable[[Any], None]) -> None:
    control.observe(lambda change: action(change.new), "value")
