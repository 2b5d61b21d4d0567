"""redis-om: a HashModel is saved, read, changed and deleted. Searches need Redis modules, which the gateway lacks."""

import os

from redis_om import HashModel, get_redis_connection


class Book(HashModel, index=True):
    title: str
    pages: int

    class Meta:
        database = get_redis_connection(url=os.environ["PROGRAM_URL"])


book = Book(title="Flatland", pages=96).save()
assert Book.get(book.pk) == book
book.expire(600)
book.expire_field("title", 300)
book.update(pages=100)
assert Book.get(book.pk).pages == 100
assert 0 < book.field_ttl("title") <= 300
assert list(Book.all_pks()) == [book.pk]
Book.delete(book.pk)
assert list(Book.all_pks()) == []
