"""The names of the pages of large values, and who may read them (§3)."""

from typing import Final

from quorumcache.core.config.rights import Rights
from quorumcache.core.model import slot_parts

PAGE_PREFIX: Final = b"\0\xffp"
#: The id of a large value begins with this, unless a Redis gateway wrote it. So no binary key is a page by chance.
CLIENT_ID_MAGIC: Final = b"\xc1qpg"
CLIENT_PAGE_PREFIX: Final = PAGE_PREFIX + CLIENT_ID_MAGIC
#: The end of the key of a tag's token, or of a gateway's receipt.
TOKEN_END: Final = CLIENT_PAGE_PREFIX + b"tag"


def may_ask_for(rights: Rights, client: bytes, slot: bytes) -> bool:
    """Return whether `client` may read a slot that it has named in full.

    A page lies outside the prefix of its key. Its name has 64 random bits, which only the key's readers learn. So never
    use this to decide whether a client may learn a name.
    """
    if rights.may_read(client, slot):
        return True
    namespace, key, _ = slot_parts(slot)
    return key.startswith(CLIENT_PAGE_PREFIX) and rights.may_read_a_prefix(client, namespace)
