"""Redis's data types, stored in a cluster. It knows neither Redis's wire protocol nor its commands.

The Redis gateway builds its commands on this package. Python clients store large values in its long strings.
"""
