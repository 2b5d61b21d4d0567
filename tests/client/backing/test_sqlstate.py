"""Each error code of PostgreSQL maps to one exception, which decides whether the write is tried again."""

import pytest

from quorumcache.client.backing import sqlstate
from quorumcache.client.backing.sqlstate import error_of
from quorumcache.errors import ChangesFailed, InvalidValue, StoreFailed

exceptions = pytest.importorskip("asyncpg.exceptions", reason="it lists all codes")


def test_each_class_of_error_codes_is_in_exactly_one_list() -> None:
    decided = [*sqlstate._TEMPORARY_CLASSES, *sqlstate._TABLE_ERROR_CLASSES, *sqlstate._REFUSED_CLASSES]
    assert len(set(decided)) == len(decided)
    codes = [getattr(getattr(exceptions, name), "sqlstate", None) for name in exceptions.__all__]
    classes = {code[:2] for code in codes if code}
    assert len(classes) > 30
    assert classes - {"00", "01", "02"} <= set(decided), (
        "every class of codes must be in a list, except for these three, which are no errors"
    )


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("23505", InvalidValue),  # unique_violation
        ("22001", InvalidValue),  # string_data_right_truncation
        ("P0001", InvalidValue),  # raise_exception
        ("44000", InvalidValue),  # with_check_option_violation
        ("54000", InvalidValue),  # an index row that is too large
        ("40002", InvalidValue),  # transaction_integrity_constraint_violation
        ("U0001", InvalidValue),  # RAISE ... USING ERRCODE
        ("42501", ChangesFailed),  # insufficient_privilege: no right to the table, or to this row
        ("42P01", ChangesFailed),  # undefined_table
        ("40P01", StoreFailed),  # deadlock_detected
        ("25006", StoreFailed),  # read_only_sql_transaction
        ("53100", StoreFailed),  # disk_full
        ("57P01", StoreFailed),  # admin_shutdown
    ],
)
def test_each_sqlstate_maps_to_its_error(code: str, error: type[Exception]) -> None:
    assert error_of(code) is error
