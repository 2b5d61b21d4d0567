"""Measures durations, and formats metrics and logs. It knows neither sockets nor the protocol."""
