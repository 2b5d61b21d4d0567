"""How entries leave a node. `Slots` builds on these three layers: table.py, reaper.py and evictor.py."""
