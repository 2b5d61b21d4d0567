"""For researchers: tables, plots, sweeps and reports."""
