"""Prints the screens of `--help`, so that they are easy to read in 80 columns.

Typer's own layout leaves about 20 columns for a description, and keeps the line breaks of docstrings. Its plain layout
has no groups of commands. Neither has a setting for that.
"""

import re
from collections.abc import Iterator
from enum import Enum
from functools import partial
from typing import Any, Final

from quorumcache.cli.output import console_of, escape

_COLUMNS_MAX: Final = 100
#: A longer name gets a line of its own.
_NAME_COLUMNS_MAX: Final = 22
#: The word for an option's value, by the name of its type.
_VALUE_WORDS: Final = {"int": "N", "integer": "N", "float": "NUMBER", "str": "TEXT"}


def use_for(command: Any) -> None:
    """Give this layout to `command` and its subcommands."""
    command.format_help = partial(print_help, command)
    for child in getattr(command, "commands", {}).values():
        use_for(child)


def print_help(command: Any, context: Any, _formatter: Any) -> None:
    """Print the help of `command`. Like Typer's own layout, this leaves the formatter empty."""
    from rich.text import Text

    console = console_of(wraps=True)
    width = max(min(console.width, _COLUMNS_MAX), 2 * _NAME_COLUMNS_MAX)

    def show(markup: str, name: str = "", indent: int = 0) -> None:
        if name and len(name) + 2 > indent:
            console.print(Text(name, "cyan"), soft_wrap=True)
            name = ""
        for line in Text.from_markup(" ".join(markup.split()), emoji=False).wrap(console, width - indent):
            line.rstrip()
            console.print(Text.assemble((name.ljust(indent), "cyan"), line), soft_wrap=True)
            name = ""

    usage = [context.command_path, "[OPTIONS]"]
    usage += [escape(argument_name(each)) for each in command.params if each.param_type_name == "argument"]
    show(" ".join(["[bold]Usage:[/bold]", *usage, "COMMAND" if hasattr(command, "commands") else ""]))
    for paragraph in command.help.split("\n\n"):
        console.print()
        show(paragraph)
    rows = list(_rows(command, context))
    indent = 4 + max(len(name) for _, name, _ in rows if len(name) <= _NAME_COLUMNS_MAX)
    for heading in dict.fromkeys(heading for heading, _, _ in rows):
        console.print(f"\n{heading}:", style="bold")
        for group, name, meaning in rows:
            if group == heading:
                show(meaning, f"  {name}", indent)
    if any(each.metavar == "DURATION" for each in command.params):
        console.print()
        show("A DURATION is a number in the option's unit, or text like 500ms, 10m or 1h30m.")
    if command.epilog:
        console.print()
        show(command.epilog)


def argument_name(parameter: Any) -> str:
    """Return the word that stands for an argument, in brackets if the argument is optional."""
    word: str = parameter.metavar or parameter.name.upper().rstrip("_")
    word += "..." if parameter.nargs == -1 and "..." not in word else ""
    return word if parameter.required or word.startswith("[") else f"[{word}]"


def _rows(command: Any, context: Any) -> Iterator[tuple[str, str, str]]:
    """Yield the heading, the name and the meaning of each subcommand, argument and option."""
    for name in command.list_commands(context) if hasattr(command, "commands") else ():
        child = command.get_command(context, name)
        if not child.hidden:
            yield child.rich_help_panel or "Commands", name, child.help.split("\n\n")[0]
    for each in sorted(command.get_params(context), key=lambda each: each.param_type_name != "argument"):
        if each.hidden:
            continue
        if each.param_type_name == "argument":
            yield "Arguments", argument_name(each), " ".join(_sentences(each))
        else:
            yield each.rich_help_panel or "Options", _option_name(each, context), " ".join(_sentences(each))


def _option_name(option: Any, context: Any) -> str:
    names = ", ".join([*sorted(option.opts, key=len), *option.secondary_opts])
    if option.is_flag:
        return names
    if option.metavar:
        return f"{names} {option.metavar}"
    # The version of Typer decides between "--f INTEGER RANGE" and "--f <int range>".
    kind = re.sub(r"-\S+ |list\[|[<>\[\]]| range", "", option.get_help_record(context)[0].lower())
    return f"{names} {kind if '|' in kind else _VALUE_WORDS.get(kind, kind.upper())}"


def _sentences(parameter: Any) -> Iterator[str]:
    """Yield the description of `parameter`, then its range, its default and its environment variable."""
    description = parameter.help or ""
    default = parameter.default
    yield description
    bounded = getattr(parameter, "type", parameter)  # Later versions of Typer keep the bounds in the parameter.
    low = getattr(bounded, "min", None)
    high = getattr(bounded, "max", None)
    if high is not None:
        yield f"At most {high}." if low is None else f"From {low} to {high}."
    elif low:
        yield f"At least {low}."
    if parameter.required and parameter.param_type_name == "option":
        yield "Required."
    elif isinstance(parameter.show_default, str):
        yield f"Default: {parameter.show_default}."
    elif parameter.show_default and "Default: " not in description:
        if parameter.secondary_opts:
            yield f"Default: {(parameter.opts if default else parameter.secondary_opts)[0]}."
        elif not isinstance(default, bool) and default not in (None, "", (), []):
            yield f"Default: {_value_text(default)}."
    if parameter.envvar:
        yield f"Environment: {parameter.envvar}."


def _value_text(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(",".join(value).split(","))  # The spaces allow line breaks.
    return str(value.value if isinstance(value, Enum) else value)
