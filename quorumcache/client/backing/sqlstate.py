"""Decides what an error of PostgreSQL means for the changes that were to be saved.

The classes are the first two characters of the codes in https://www.postgresql.org/docs/current/errcodes-appendix.html.
"""

from typing import Final

from quorumcache.errors import ChangesFailed, InvalidValue, QuorumCacheError, StoreFailed

#: The database takes no changes at the moment, or another transaction has locked these rows.
_TEMPORARY_CLASSES: Final = {
    "08": "connection exception",
    "25": "invalid transaction state, as on a read-only standby",
    "28": "invalid authorization",
    "3D": "invalid catalog name: there is no such database",
    "40": "transaction rollback: a deadlock, or a conflict with another transaction",
    "53": "insufficient resources",
    "55": "object not in prerequisite state, such as a locked row",
    "57": "operator intervention",
    "58": "system error",
    "72": "snapshot failure",
    "F0": "configuration file error",
}
#: An error of the table, its rights or a trigger. It may concern all rows, or only some.
_TABLE_ERROR_CLASSES: Final = {
    "03": "SQL statement not yet complete",
    "0A": "feature not supported",
    "0B": "invalid transaction initiation",
    "0F": "locator exception",
    "0L": "invalid grantor",
    "0P": "invalid role specification",
    "24": "invalid cursor state",
    "26": "invalid SQL statement name",
    "2B": "dependent privilege descriptors still exist",
    "2D": "invalid transaction termination",
    "34": "invalid cursor name",
    "3B": "savepoint exception",
    "3F": "invalid schema name",
    "42": "syntax error or access rule violation, row-level security included",
    "HV": "foreign data wrapper error",
    "XX": "internal error",
}
#: The database will never take these changes. The same goes for codes that no list has: a trigger can raise any.
_REFUSED_CLASSES: Final = {
    "09": "triggered action exception",
    "0Z": "diagnostics exception",
    "10": "XQuery error",
    "20": "case not found",
    "21": "cardinality violation",
    "22": "data exception",
    "23": "integrity constraint violation",
    "27": "triggered data change violation",
    "2F": "SQL routine exception",
    "38": "external routine exception",
    "39": "external routine invocation exception",
    "44": "WITH CHECK OPTION violation",
    "54": "program limit exceeded, as by a key that is too long for its index",
    "P0": "PL/pgSQL error, as by RAISE",
}
#: Codes that are treated differently from the rest of their class.
_CODES: Final[dict[str, type[QuorumCacheError]]] = {
    "40002": InvalidValue,  # A deferred constraint failed.
    "2200H": StoreFailed,  # A sequence has run out.
}
#: The server's source files that refuse all writes until a vacuum has run, with the code of a row that is too large.
_WRAPAROUND_FILES: Final = ("varsup.c", "multixact.c")


def error_of(code: str, source_file: str | None = None) -> type[QuorumCacheError]:
    """Return the error that `Store.save` raises for this SQLSTATE, which the server's `source_file` reported."""
    if source_file in _WRAPAROUND_FILES:
        return StoreFailed
    if code in _CODES:
        return _CODES[code]
    if code[:2] in _TEMPORARY_CLASSES:
        return StoreFailed
    return ChangesFailed if code[:2] in _TABLE_ERROR_CLASSES else InvalidValue
