"""A FastAPI route answers the same with and without `cached`."""

import asyncio
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import RedirectResponse
from httpx import ASGITransport, AsyncClient
from pydantic import BaseModel, Field, SecretStr
from sqlalchemy import ForeignKey, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship


class Base(DeclarativeBase):
    pass


class UserRow(Base):
    __tablename__ = "users"
    name: Mapped[str] = mapped_column(primary_key=True)
    boss: Mapped[str | None] = mapped_column(ForeignKey("users.name"))
    staff: Mapped[list[UserRow]] = relationship()


class User(BaseModel):
    name: str
    staff: list[User] = []


class StoredUser(User):
    password: str


class Login(BaseModel):
    name: str = Field(serialization_alias="userName")
    password: SecretStr


@dataclass
class Price:
    amount: float


def database():
    raise NotImplementedError


def not_found(session):
    raise HTTPException(404)


#: The annotation, the route's body, and whether the cache keeps the result.
ROUTES = {
    "dict": (User, lambda _: {"name": "Ada", "password": "x"}, True),
    "lazy-row": (User, lambda session: session.get(UserRow, "Ada"), True),
    "columns": (list[User], lambda session: session.execute(select(UserRow.name)).all(), True),
    "mappings": (list[User], lambda session: session.execute(select(UserRow.name)).mappings().all(), True),
    "iterator": (list[User], lambda session: session.scalars(select(UserRow)), True),
    "subclass": (list[User], lambda _: [StoredUser(name="Ada", password="x")], True),
    "none": (User | None, lambda _: None, True),
    "dataclass": (Price, lambda _: {"amount": Decimal("2.5")}, True),
    "secret": (Login, lambda _: {"name": "Ada", "password": "x"}, False),
    "untyped-date": (dict[str, Any], lambda _: {"day": date(2020, 1, 2)}, False),
    "response": (User, lambda _: RedirectResponse("/login"), False),
    "error": (User, not_found, False),
    "invalid": (User, lambda _: {"name": None}, False),
}


@pytest.fixture
def app(tmp_path):
    Base.metadata.create_all(engine := create_engine(f"sqlite:///{tmp_path}/users"))
    with Session(engine) as session, session.begin():
        session.add(UserRow(name="Ada", staff=[UserRow(name="Bob")]))

    def open_session():
        with Session(engine, close_resets_only=False) as session:
            yield session

    (app := FastAPI()).dependency_overrides[database] = open_session
    yield app
    engine.dispose()


def route_of(kind, body, runs, is_async):
    def blocking(session: Annotated[Session, Depends(database)]):
        runs.append(1)
        return body(session)

    async def awaited(session: Annotated[Session, Depends(database)]):
        await asyncio.sleep(0.02)
        return blocking(session)

    route = awaited if is_async else blocking
    route.__annotations__["return"] = kind
    return route


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_route_answers_the_same_with_the_decorator(client, app, is_async):
    browser = AsyncClient(transport=ASGITransport(app, raise_app_exceptions=False), base_url="http://shop")

    async def answer(path):
        response = await browser.get(path)
        return response.status_code, response.text, response.headers

    for name, (kind, body, is_kept) in ROUTES.items():
        route = route_of(kind, body, runs := [], is_async)
        cached = client.cached(route, ttl=60, key=lambda session, name=name: name, serializer="annotation")
        for path, function in ((f"/plain/{name}", route), (f"/{name}", cached)):
            app.get(path, response_model_exclude_unset=is_async)(function)
        expected = await answer(f"/plain/{name}")
        assert (expected[0] == 500) == (name == "invalid")
        assert await asyncio.gather(answer(f"/{name}"), answer(f"/{name}")) == [expected] * 2, name
        runs.clear()
        assert (await answer(f"/{name}"), not runs) == (expected, is_kept), name
