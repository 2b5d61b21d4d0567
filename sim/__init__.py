"""Simulates whole quorumcache clusters on virtual time. One seed decides everything, so each run can be repeated.

```
run = sim.run(sim.SimConfig(nodes=4, f=1), seed=7)
run.violations                                   empty if every guarantee held
run.ops, run.messages, run.faults, run.states    pandas DataFrames
run.plot_latency(), run.plot_messages(), run.plot_topology()
sim.sweep({"nodes": [4, 7]}, seeds=range(20))    many runs, one DataFrame
```

The simulator drives `quorumcache.core` and `quorumcache.wire` directly, without sockets. `sim.results.run` returns
plain lists and works without pandas. See docs/simulator.md.
"""

from sim.results import Run
from sim.settings import BadSetting, SimConfig
from sim.study.study import Study, run
from sim.study.sweep import sweep

__all__ = ["BadSetting", "Run", "SimConfig", "Study", "run", "sweep"]
