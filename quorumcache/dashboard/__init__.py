"""The dashboard: one web page that shows the examinations of a cluster (ops/examination.py). It changes nothing."""
