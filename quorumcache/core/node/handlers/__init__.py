"""The node's answers to requests, one module for each kind of request. node.py picks the handler."""
