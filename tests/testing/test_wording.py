"""What verdicts and warnings tell their reader."""

import warnings

from quorumcache.testing.history import Verdict
from quorumcache.testing.untold_lies import NoLieWarning, warn_of_untold


def test_findings_call_two_values_under_one_stamp_an_equivocation() -> None:
    assert Verdict(split=1).findings == "1 equivocation"


def test_an_untold_lie_is_shown_and_fails_no_program_whose_warnings_are_errors() -> None:
    with warnings.catch_warnings(record=True, action="error") as shown:
        warn_of_untold(3, "stale")
    assert [each.category for each in shown] == [NoLieWarning]
