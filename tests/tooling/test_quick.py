"""The list of quick tests stays up to date."""

from tests.support.quick import PATTERNS, QUICK_FILES, TESTS


def test_each_pattern_names_a_file() -> None:
    assert [pattern for pattern in PATTERNS if not any(TESTS.glob(pattern))] == []


def test_each_folder_has_a_quick_file_unless_all_its_tests_take_long() -> None:
    folders = {path.relative_to(TESTS).parts[0] for path in TESTS.glob("*/**/test_*.py")}
    assert folders - {path.relative_to(TESTS).parts[0] for path in QUICK_FILES} <= {
        "machine",
        "model",
        "programs",
        "soak",
    }
