"""Digests of the code that decides a run: the simulator with the core, and the user's own functions and classes."""

import ast
import dis
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from functools import cache, partial
from hashlib import blake2b
from pathlib import Path
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Final

from quorumcache import errors
from sim.study.cache_trace import CacheTrace

_PACKAGE: Final = Path(errors.__file__).parent
_SIMULATOR: Final = Path(__file__).parent.parent
_DECIDING: Final = {
    _PACKAGE: (
        "core",
        "wire",
        "errors.py",
        "files/disk.py",
        "files/paths.py",
        "files/text_file.py",
        "storage/progress.py",
        "storage/shard_rows.py",
        "tracebacks.py",
        "version.py",
        "testing/behaviours.py",
        "testing/calls.py",
        "testing/differences.py",
        "testing/false_replies.py",
        "testing/guesses.py",
        "testing/history.py",
        "testing/rights.py",
        "testing/timeline.py",
    ),
    _SIMULATOR: (
        *(f"protocol/{name}" for name in ("adversary", "checkers", "engine", "mutants", "scripts", "world")),
        *(f"protocol/{name}.py" for name in ("call_costs", "results", "runner", "settings", "variants")),
        *("base", "study/cache_trace.py", "study/conflicts.py", "study/percentiles.py", "study/tables.py"),
    ),
}
_SCALARS: Final = (type(None), bool, int, float, str, bytes)


def deciding_files() -> dict[str, Path]:
    """Return the source files that decide a run and its figures, by a name that is the same on each machine."""
    return _files_in(_DECIDING)


def _files_in(names_by_root: dict[Path, tuple[str, ...]]) -> dict[str, Path]:
    """A name that is no folder counts as a file. So the digest of a path that has moved fails, and skips nothing."""
    paths = [(root, root / name) for root, names in names_by_root.items() for name in names]
    files = [(root, file) for root, path in paths for file in (path.rglob("*.py") if path.is_dir() else [path])]
    return dict(sorted((file.relative_to(root.parent).as_posix(), file) for root, file in files))


def _digest_of_files(files: dict[str, Path]) -> str:
    total = blake2b(digest_size=8)
    for name, file in files.items():
        total.update(name.encode() + b"\0" + file.read_bytes().replace(b"\r\n", b"\n") + b"\0")
    return total.hexdigest()


#: Made at import, because the files may change while a notebook keeps the old code loaded.
SIMULATOR_DIGEST: Final = _digest_of_files(deciding_files())


@cache
def client_digest() -> str:
    """Return a digest of the further code that decides the run of a program: the whole product, and its simulation."""
    return _digest_of_files(client_files())


def client_files() -> dict[str, Path]:
    """Return the source files of `client_digest`, by a name that is the same on each machine."""
    return _files_in({_PACKAGE: (".",), _SIMULATOR: ("lab", "machines", "programs")})


def source_digest(part: object) -> str:
    """Return a digest of a user's function or class, and of the user's functions and constants that it names.

    Comments, layout and the file's name have no influence.
    """
    return _digest(part, _source_of)


def loaded_digest(part: object) -> str:
    """Return a digest like `source_digest`, but of the bytecode. A worker has no source of a notebook's functions."""
    return _digest(part, _bytecode_of)


def _digest(part: object, text_of: Callable[[CodeType], str]) -> str:
    return blake2b("\0".join(_texts(part, text_of, {})).encode(errors="replace"), digest_size=8).hexdigest()


def _texts(part: object, text_of: Callable[[CodeType], str], seen: dict[int, object]) -> Iterator[str]:
    """Yield the texts that define `part`. Mutable data is left out, because functions may keep notes there."""
    inner: list[object] = []
    if isinstance(part, _SCALARS):
        yield repr(part)
    elif isinstance(part, CacheTrace):
        yield f"{part.digest} {float(part.rate)}"
    elif isinstance(part, tuple):
        inner = list(part)
    elif isinstance(part, partial):
        yield repr((part.args, sorted(part.keywords.items()))) if _is_data([part.args, part.keywords]) else ""
        inner = [part.func, *part.args, *(value for _, value in sorted(part.keywords.items()))]
    elif isinstance(part, MethodType | staticmethod | classmethod):
        inner = [part.__func__]
    elif isinstance(part, property):
        inner = [part.fget]
    elif id(part) not in seen and _is_code(part):
        seen[id(part)] = part
        if not _is_own(getattr(part, "__module__", "")):
            yield str(getattr(part, "__qualname__", type(part).__qualname__))
        elif isinstance(part, FunctionType):
            yield text_of(part.__code__)
            inner = _used_by(part)
        elif isinstance(part, type):
            members = sorted(vars(part).items())
            inner = [*part.__bases__, *(each for each in members if callable(each[1]) or each[0][:2] != "__")]
        else:
            inner = [type(part)]
    for each in inner:
        yield from _texts(each, text_of, seen)


def _is_code(value: object) -> bool:
    return callable(value)


def _is_data(value: object) -> bool:
    if isinstance(value, list | tuple | dict):
        return all(map(_is_data, value.items() if isinstance(value, dict) else value))
    return isinstance(value, _SCALARS)


def _is_own(module: str | None) -> bool:
    """Return False for Python's modules, and for those that this project brings or needs."""
    top = (module or "").partition(".")[0]
    return top not in sys.stdlib_module_names and top not in ("sim", "quorumcache", "msgspec", "numpy", "pandas")


def _used_by(function: FunctionType) -> list[object]:
    """Return a function's defaults, the values that it closes over, and the global values that it names."""
    uses = sorted(set(_names_in(function.__code__)))
    named = [function.__globals__[name] for name, is_global in uses if is_global and name in function.__globals__]
    modules = [vars(each) for each in named if isinstance(each, ModuleType) and _is_own(each.__name__)]
    return [
        function.__defaults__,
        *sorted((function.__kwdefaults__ or {}).items()),
        *map(_content_of, function.__closure__ or ()),
        *named,
        *(module[name] for module in modules for name, is_global in uses if not is_global and name in module),
    ]


def _content_of(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return None  # The enclosing function has not set this variable yet.


def _names_in(code: CodeType) -> Iterator[tuple[str, bool]]:
    """Yield each name that the code reads, and whether it is a global value or an attribute."""
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_ATTR", "LOAD_METHOD") and instruction.argval[:2] != "__":
            yield instruction.argval, instruction.opname == "LOAD_GLOBAL"
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _source_of(code: CodeType) -> str:
    try:
        return ast.unparse(ast.parse(textwrap.dedent(inspect.getsource(code))))
    except OSError, SyntaxError:
        return _bytecode_of(code)  # It was typed at a prompt, or is a lambda inside a longer expression.


def _bytecode_of(code: CodeType) -> str:
    def text(constant: object) -> str:
        if isinstance(constant, CodeType):
            return _bytecode_of(constant)
        return repr(sorted(map(repr, constant)) if isinstance(constant, frozenset) else constant)

    return repr((code.co_code, code.co_names, [text(constant) for constant in code.co_consts]))
