"""A FastAPI shop with a cached route, a rate limit and presence. All workers share them."""

import os
from contextlib import asynccontextmanager
from datetime import UTC, datetime

from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from quorumcache import Client, OutcomeUnknown, Unavailable
from quorumcache.frameworks.asgi import ScopeMiddleware

ORDERS_MAX = 5

# Without an agent, the cluster and the key come from the environment.
cache = Client(agent=os.environ.get("SHOP_AGENT"), serializer="json")


@asynccontextmanager
async def lifespan(app: FastAPI):
    yield  # The client connects at its first call, so the shop also starts during an outage.
    await cache.close()


app = FastAPI(lifespan=lifespan)
app.add_middleware(ScopeMiddleware, cache=cache)  # The reads of a request share one round trip.


@app.exception_handler(Unavailable)
@app.exception_handler(OutcomeUnknown)
async def outage(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "Please try again"}, 503, {"Retry-After": "1"})


class Product(BaseModel):
    name: str
    loaded_at: datetime


@app.get("/products/{name}")
@cache.cached(ttl="1m", serializer="annotation")
async def product(name: str) -> Product:
    return Product(name=name, loaded_at=datetime.now(UTC))  # A real shop asks its database here.


async def rate_limit(request: Request) -> None:
    host = request.client.host if request.client else "local"  # A Unix socket has no address.
    exact, key = cache.namespace("exact"), f"orders:{host}"
    if await exact.get(key, 0) >= ORDERS_MAX or await exact.incr(key, ttl="1m") > ORDERS_MAX:
        raise HTTPException(429, "Too many orders")


@app.post("/orders", dependencies=[Depends(rate_limit)])
async def order() -> str:
    return "Thank you"


@app.put("/online/{user}")
async def heartbeat(user: int) -> list[str]:
    online = cache.set_("online")
    await online.add(str(user), ttl="30s")
    return [each async for each in online]
