"""A Django site in one file: logins, and a limit on the attempts."""

import secrets
from hashlib import sha256

import django
from django.conf import settings
from django.contrib import auth
from django.core.cache import cache
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST

ATTEMPTS_MAX = 3
WINDOW_S = 3600


def configure(cluster=None, key=None, *, agent=None, database=":memory:"):
    """Set Django up, with the cluster's directory and a writer's key file, or with the socket of an agent."""
    settings.configure(
        CACHES={
            "default": {
                "BACKEND": "quorumcache.frameworks.django.QuorumCache",
                "LOCATION": cluster,
                # No IGNORE_EXCEPTIONS here, because an outage must not lift the limit.
                "OPTIONS": {"key": key, "agent": agent, "namespace": "exact", "serializer": "json", "attempts": 3},
            }
        },
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        SECRET_KEY=secrets.token_hex(),
        ALLOWED_HOSTS=["testserver", "127.0.0.1"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        MIDDLEWARE=[
            "quorumcache.frameworks.django.ScopeMiddleware",  # The reads of a request share one round trip.
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.middleware.csrf.CsrfViewMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
        ],
    )
    django.setup()


def is_limited(name):
    """Count an attempt, and return whether it is one too many. The count is exact among all workers."""
    key = f"attempts:{sha256(name.encode()).hexdigest()}"
    while not cache.add(key, 1, WINDOW_S):
        try:
            return cache.incr(key) > ATTEMPTS_MAX
        except ValueError:
            continue  # The window has ended between the two calls.
    return False


@require_POST
def login(request):
    name = request.POST.get("name", "")
    if is_limited(name):
        return HttpResponse("Too many attempts", status=429)
    user = auth.authenticate(request, username=name, password=request.POST.get("password"))
    if user is None:
        return HttpResponse("Wrong name or password", status=403)
    auth.login(request, user)
    return HttpResponse("Welcome")


@require_POST
def logout(request):
    auth.logout(request)
    return HttpResponse("Goodbye")


def home(request):
    return HttpResponse(f"Hello, {request.user.username or 'stranger'}", content_type="text/plain")


urlpatterns = [path("", home), path("login", login), path("logout", logout)]
