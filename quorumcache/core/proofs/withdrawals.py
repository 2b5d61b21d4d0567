"""The rules for withdrawing a draft, and for signing another one afterwards (§9).

docs/internals/decisions/0027-withdrawn-drafts.md shows why they allow at most one successor.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from quorumcache.core.config.model import Configuration
from quorumcache.core.model import Verify
from quorumcache.errors import ConfigurationError

_WITHDRAWAL_TAG: Final = b"quorumcache withdrawal 1\x00"

#: Takes a draft's digest, and returns whether the draft is known to have enough withdrawals.
IsWithdrawn = Callable[[bytes], bool]


def withdrawal_string(after: bytes, draft: bytes) -> bytes:
    """Return the string that withdraws a draft: tag, the digest of its predecessor `after`, and its own digest.

    `after` is needed because a key keeps separate notes for each configuration. Only the predecessor's notes show
    whether the key signed the draft.
    """
    return b"".join((_WITHDRAWAL_TAG, after, draft))


@dataclass(frozen=True, slots=True)
class Withdrawal:
    """An administrator's signed statement that its signature is on no copy of a draft, and never will be."""

    after: bytes
    draft: bytes
    admin: bytes
    signature: bytes


def withdrawn_by(
    draft: bytes, after: Configuration, withdrawals: Iterable[Withdrawal], verify: Verify
) -> tuple[bytes, ...]:
    """Return the administrators of `after` who withdrew `draft`, in the order in which they are listed."""
    message = withdrawal_string(after.digest, draft)
    found = {
        x.admin
        for x in withdrawals
        if (x.after, x.draft) == (after.digest, draft) and verify(x.admin, message, x.signature)
    }
    return tuple(key for key in after.admins if key in found)


def needed_to_withdraw(after: Configuration) -> int:
    """Return how many withdrawals end a draft. The remaining administrators are then too few to complete it."""
    return len(after.admins) - after.admins_needed + 1


class SignedAnother(ConfigurationError):
    """The key has signed another draft, `draft`, which is complete or may still be completed."""

    def __init__(self, draft: bytes) -> None:
        super().__init__(
            f"this key already signed another successor of the same configuration, {draft.hex()}, and a second one "
            "could split the cluster. Go on with that one, or have it withdrawn: quorumcache admin withdraw --help"
        )
        self.draft = draft


@dataclass(frozen=True, slots=True)
class Notes:
    """The digests of the successors of one configuration that a key has signed (the oldest first) or withdrawn.

    Each method returns the new notes, or raises ConfigurationError. Write them to disk before you sign anything.
    """

    signed: tuple[bytes, ...] = ()
    withdrawn: frozenset[bytes] = frozenset()

    def sign(self, draft: bytes, is_withdrawn: IsWithdrawn) -> Notes:
        """Return the notes after signing `draft`. A different draft is allowed only if the last one is withdrawn.

        The drafts before the last one were already withdrawn when that was signed.
        """
        if draft in self.withdrawn:
            raise ConfigurationError(
                f"this key withdrew the draft {draft.hex()[:16]} and can never sign it. Sign another draft. Any "
                "change makes one, for example adding 1 to grace_us"
            )
        if draft in self.signed:
            return self
        if is_withdrawn(draft):
            raise ConfigurationError(
                f"the draft {draft.hex()[:16]} was withdrawn by so many administrators that it can never be completed. "
                "Sign another draft. Any change makes one, for example adding 1 to grace_us"
            )
        last = self.signed[-1] if self.signed else None
        if last is not None and last not in self.withdrawn and not is_withdrawn(last):
            raise SignedAnother(last)
        return Notes((*self.signed, draft), self.withdrawn)

    def withdraw(self, draft: bytes, *, is_deleted: bool) -> Notes:
        """Return the notes after withdrawing `draft`.

        If the key signed the draft, its owner has to confirm with `is_deleted` that no copy with that signature is
        left.
        """
        if draft in self.withdrawn:
            return self
        if draft in self.signed and not is_deleted:
            raise ConfigurationError(
                f"this key signed the draft {draft.hex()[:16]}, so it can withdraw it only after every copy with that "
                "signature is deleted. Administrators who did not sign it can withdraw it at once"
            )
        return Notes(self.signed, self.withdrawn | {draft})
