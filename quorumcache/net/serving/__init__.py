"""The side that accepts sessions: nodes, gateways and the dashboard."""
