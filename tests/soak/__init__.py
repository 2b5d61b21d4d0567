"""`make soak`: runs seeds of all scenarios and real processes for a given time, and prints one page about it."""
