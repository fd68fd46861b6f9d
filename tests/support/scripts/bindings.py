#!/usr/bin/env python3
"""Rejects Rust statements that pack several bindings or assignments into tuples, such as `let (a, b) = (x, y);`.

Usage: tests/support/scripts/bindings.py [--fix]

A statement is allowed if unpacking it could change its meaning: a later value uses what an earlier element binds or assigns,
as in a swap, or can leave the function between two assignments. `--fix` unpacks the other statements; run `make fmt` afterwards.
"""

import re
import subprocess
import sys
from pathlib import Path

COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|/\*.*?\*/|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^'\\])'""", re.S)
START = re.compile(r"\blet\s+(?=\()|(?:[;{}|]|=>)\s*(?=\()")
# The brackets of generic arguments and the bars of closures also enclose commas.
TOKEN = re.compile(r"(?:(?<=[(,])|(?<=move))\s*\|[^|]*\||[-=]>|::<|.", re.S)
PLACE = re.compile(r"(?<![\w.])(?<!::)[a-z_]\w*(?:\s*\.\w+\b(?!\s*[(:]))*|(?<=\.\.)[a-z_]\w*")


def mask(source):
    """Blanks comments and literals, except for the names that a format string may capture. Offsets do not change."""

    def blank(match):
        if match[0].startswith("/"):
            return " " * len(match[0])
        inner = re.sub(r"(?<=\{)(\w+)|(\w+)(?=\$)|.", lambda part: part[1] or part[2] or " ", match[0][1:-1], flags=re.S)
        return f'"{inner}"'

    return COMMENT_OR_LITERAL.sub(blank, source)


def elements(code, start, is_type=False):
    """Returns the spans of the elements of the tuple that opens at `start`, and the offset after it."""
    spans = []
    depth = 0
    angles = 0
    begin = start + 1
    for token in TOKEN.finditer(code, start):
        text = token[0]
        depth += (text in "([{") - (text in ")]}")
        angles += (text == "::<" or (text == "<" and (is_type or angles > 0))) - (text == ">" and angles > 0)
        if depth == 0 or (depth == 1 and angles == 0 and text == ","):
            if code[begin : token.start()].strip():
                spans.append(slice(begin, token.start()))
            begin = token.end()
        if depth == 0:
            break
    return spans, begin


def depends(target, value, is_let):
    """Whether `value` could evaluate differently once `target` has been bound or assigned."""
    used = [re.sub(r"\s", "", place).split(".") for place in PLACE.findall(value)]
    if is_let:
        return any(place[0] in re.findall(r"\w+", target) for place in used if place[0] not in ("mut", "ref", "_"))
    assigned = PLACE.search(target)[0].split(".")
    overlaps = any(place[: len(assigned)] == assigned[: len(place)] for place in used)
    return overlaps or re.search(r"\?|\.await|\b(return|break|continue)\b", value)


def unpack(source, code, start):
    """Returns the span and the replacement of the statement that `start` matches, or None if the statement is allowed."""
    is_let = start[0].startswith("let")
    targets, end = elements(code, start.end())
    types = []
    if annotation := re.compile(r"\s*:\s*(?=\()").match(code, end):
        types, end = elements(code, annotation.end(), is_type=True)
    equals = re.compile(r"\s*=\s*(?:(?=\()|(Default::default\(\)))").match(code, end)
    if not equals or len(targets) < 2:
        return None
    values, end = ([slice(*equals.span(1))] * len(targets), equals.end()) if equals[1] else elements(code, equals.end())
    after = re.compile(r"\s*(;)" if is_let else r"\s*(;)|(?=\s*[,})])").match(code, end)
    if not after or len(values) != len(targets):
        return None
    for index, target in enumerate(targets):
        if any(depends(code[target], code[value], is_let) for value in values[index + 1 :]):
            return None

    statements = []
    for index, (target, value) in enumerate(zip(targets, values)):
        annotation = source[types[index]].strip() if types else "_"
        binding = source[target].strip() + ("" if annotation == "_" else f": {annotation}")
        statements.append(f"{'let ' * is_let}{binding} = {source[value].strip()};")
    begin = start.start() if is_let else start.end()
    indent = re.match(" *", source[source.rfind("\n", 0, begin) + 1 :])[0]
    text = f"\n{indent}".join(statements)
    is_expression = start[0].startswith(("|", "=>"))
    return (begin, end, f"{{ {text} }}") if is_expression else (begin, after.end(), text)


def packed(source):
    """Yields the span and the replacement of each statement that must be unpacked."""
    code = mask(source)
    return filter(None, (unpack(source, code, start) for start in START.finditer(code)))


def main():
    root = Path(__file__).resolve().parents[3]
    count = 0
    for name in subprocess.check_output(["git", "ls-files", "*.rs"], cwd=root, text=True).splitlines():
        source = (root / name).read_text()
        while "--fix" in sys.argv and (found := next(packed(source), None)):
            begin, end, text = found
            source = source[:begin] + text + source[end:]
            (root / name).write_text(source)
        for begin, _, _ in packed(source):
            line = source.count("\n", 0, begin) + 1
            print(f"{name}:{line}: write one binding or assignment per statement, or run `tests/support/scripts/bindings.py --fix`")
            count += 1
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main())
