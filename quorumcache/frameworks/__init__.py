"""Cache backends for Django and Flask-Caching, and middlewares for scopes. See docs/python/frameworks.md."""
