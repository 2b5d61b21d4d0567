"""For application developers: runs their programs against a simulated cluster. Start at check.py."""
