"""Pairs the rules that the specification marks with (R) with the mutants that break them."""

from collections import Counter
from typing import Final, NamedTuple

from sim.product.mutants import PRODUCT_MUTANTS
from sim.protocol.mutants import MUTANTS, SEARCHED, TESTED
from tests.soak.lines import ROOT

_MARK: Final = "(R)"
_LEGEND: Final = "**(R)** marks a rule"
ALL_MUTANTS: Final = MUTANTS | SEARCHED | TESTED | PRODUCT_MUTANTS
#: Some words from the line of each marked rule, and the rule's mutants.
MUTANTS_BY_WORDS: Final = {
    "*Time of an operation*": ("op-time-ignored",),
    "*Salt*": ("no-salt",),
    "*Signature cache*": ("cache-without-signature",),
    "**Checks of form**": ("one-signer-many-grants", "bitmaps-ignored", "value-unchecked"),
    "grace time (R)": ("no-grace-in-prepare",),
    "(R) Rules 3 and 4 do not apply": ("conditional-deletion-overtakes",),
    "**3. Overtaken**": ("overtaken-does-not-complete", "overtaken-at-once"),
    "*1i. Hedged read*": ("hedged-read-ends-twice",),
    "*2b. Good set*": ("highest-of-q",),
    "*2d. End*": ("miss-waits-for-all",),
    "*Every change*": ("removals-not-listed", "batches-not-listed"),
    "*Lost changes*": ("lost-changes-not-reported",),
    "*Ask afterwards*": ("earlier-answers-confirm",),
    "*Own digest*": ("no-change-is-enough", "copies-outlast-a-gap"),
    "*Quorum* (R)": ("one-denial-ignored",),
    "*Expiry* (R)": ("copies-never-expire",),
    "*Nothing in between*": (
        "conditions-unchecked",
        "changes-unchecked",
        "change-passes-promise",
        "change-passes-forgotten-promise",
        "loader-passes-forgotten-entry",
    ),
    "*Unwritten* (R)": ("restore-replaces-name",),
    "*No lower stamp*": ("lower-stamp-granted",),
    "*No late entry*": ("late-entry-confirmed",),
    "*Horizon* (R)": ("no-horizon",),
    "**Old promises**": ("promises-never-age", "no-floor-on-promise-drop"),
    "`REVOKED`": ("commit-ignores-rights", "commit-rights-last"),
    "`stamp.time <= floor`": ("commit-below-floor", "recovering-counts", "evicted-does-not-count"),
    "Expired entries and tombstones": ("expired-hidden",),
    "only whole keys": ("field-evicted-alone",),
    "ordered just before a tombstone": ("any-tombstone-overtakes",),
    "**Comparison**": ("comparison-covers-listed-slots",),
    "**Question**": ("two-f-fences-suffice", "f-witnesses-suffice"),
    "*Missed keys*": ("missed-registers-stay-missing", "register-from-f-plus-one", "register-taken-at-once"),
    "**Take**": ("missed-entries-stay-missing", "f-plus-one-holders-suffice"),
    "*Lost configuration*": ("seal-forgotten", "lost-answers-not-noted"),
    "*Durable*": ("seal-not-noted",),
    "*Silence*": ("no-seal", "old-configuration-accepted"),
    "*Age*": ("evict-young",),
    "*Catch up*": ("reaps-before-catching-up", "catches-up-with-one-peer", "reaps-before-peers-fetch"),
    "*Own floors*": ("revocation-raises-plain-floor", "revocation-raises-exact-floor", "quota-raises-plain-floor"),
    "*Floors of keys*": ("eviction-passes-missed-keys", "evicted-key-without-floor", "restart-forgets-evicted-keys"),
    "*Keys in use*": (
        "use-repairs-nothing",
        "used-key-taken-at-once",
        "used-key-of-two-peers",
        "used-key-below-commit",
    ),
    "*Late ends*": ("late-end-taken", "late-end-kept"),
    "*Late bases*": ("late-base-taken", "late-base-of-f-plus-one"),
    "*Stranded keys*": ("stranded-key-denied", "stranded-key-forgotten", "late-base-kept"),
    "*Plain floor*": ("promise-raises-plain-floor",),
    "*Never give up*": ("recovery-gives-up",),
    "*Never skip the read*": ("hint-replaces-the-read",),
    "*Orphans are not confirmed*": ("orphan-confirmed",),
    "*Adoption*": ("orphan-of-one-peer",),
    "*Orphans in reports*": ("orphan-of-one-report",),
    "*Orphaned locks*": ("orphaned-lock-taken",),
    "*Orphans at clients*": ("orphan-blocks-reads",),
    "*Leftovers*": ("lack-is-evidence", "one-peer-is-evidence", "leftovers-stay"),
    "*3b. Dropped*": ("lack-vouches",),
    "*Nodes keep them*": ("revocation-drops-shared-key",),
    "*Readers judge last* (R)": ("revoked-field-shown", "revoked-field-lives-at-nodes"),
    "*Counters* (R)": ("revoked-share-counted",),
    "*Own result*": ("checkpoint-unchecked",),
    "*Pledge* (R)": ("grant-does-not-bind",),
    "*Passed pledges*": ("pledge-not-passed-on", "lone-pledges-unlimited"),
    "*Void entries*": ("void-entry-stored", "void-entry-kept"),
    "*Contested*": ("contested-field-confirmed",),
    "*The answer to a loader*": ("deletion-hidden-from-loader",),
    "*The answer to a deletion*": ("loaders-unlisted", "loader-hidden-from-del"),
    "*Blindness*": ("blindness-hidden",),
    "*Starts and epochs*": ("restart-forgets-loaders",),
    "*A late result*": ("late-result-granted",),
    "*Start*": ("restart-floor-one-skew",),
    "*Wait*": ("recovery-does-not-wait",),
    "*Revoked writers*": ("recovery-ignores-rights", "recovery-takes-next-highest"),
    "*Second question*": ("joins-after-one-question",),
    "*Only recent entries*": ("takes-old-entries-later",),
    "*Dropped with its writer*": ("dropped-entries-not-noted",),
    "*State lost after joining*": ("lost-answers-not-noted",),
}


class MarkedRule(NamedTuple):
    """A line of the docs with the mark (R). `words` are its key in `MUTANTS_BY_WORDS`, or else the whole line."""

    page: str
    words: str
    mutants: tuple[str, ...]


def marked_rules() -> list[MarkedRule]:
    """Return all marked rules, each with those of its mutants that exist."""
    rules = []
    for path in sorted((ROOT / "docs/internals/spec").glob("*.md")):
        for line in path.read_text(encoding="utf-8").splitlines():
            if _MARK in line and _LEGEND not in line:
                words = next((each for each in MUTANTS_BY_WORDS if each in line), line.strip())
                mutants = tuple(name for name in MUTANTS_BY_WORDS.get(words, ()) if name in ALL_MUTANTS)
                rules.append(MarkedRule(path.name, words, mutants))
    return rules


def summary() -> str:
    """Return how many rules have a mutant."""
    marked, rules = marked_rules(), Counter(mutant.rule for mutant in ALL_MUTANTS.values())
    lacking = "".join(f"; none for {rule.page}, {rule.words}" for rule in marked if not rule.mutants)
    with_mutant = sum(bool(rule.mutants) for rule in marked)
    return f"{rules.total()} mutants; {with_mutant} of {len(marked)} rules marked (R) have one{lacking}"


def details() -> list[str]:
    """Return a row for each marked rule, and then one for each mutant with its rule."""
    rows = [f"(R) {rule.page}, {rule.words}: {', '.join(rule.mutants) or 'NO MUTANT'}" for rule in marked_rules()]
    return rows + sorted(f"{mutant.rule}: {name}" for name, mutant in ALL_MUTANTS.items())
