#!/usr/bin/env python3
"""Counts the lines of Rust in the product, by crate.

Usage: tests/support/scripts/product-lines.py [REVISION]

The count includes comments and blank lines. It excludes everything under `tests/`, the tests, test doubles, examples
and fuzz targets of a crate, and the test module at the end of a file. REVISION defaults to HEAD.
"""

import collections
import io
import re
import subprocess
import sys
import tarfile
from pathlib import Path, PurePosixPath

NOT_PRODUCT = {"tests", "testing", "examples", "fuzz", "nvme-test-host"}
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(#\[[^\n]*\]\n)*(pub(\(\w+\))? )?mod \w+ \{\n.*?^\}\n", re.M | re.S)


def is_product(path):
    return path.suffix == ".rs" and not NOT_PRODUCT & {*path.parent.parts, path.stem}


def main(revision="HEAD"):
    root = subprocess.check_output(["git", "rev-parse", "--show-toplevel"], cwd=Path(__file__).parent, text=True)
    archive = subprocess.check_output(["git", "archive", revision, "*.rs", "*Cargo.toml"], cwd=root.strip())
    lines = collections.Counter()
    with tarfile.open(fileobj=io.BytesIO(archive)) as tree:
        paths = [PurePosixPath(name) for name in tree.getnames()]
        crates = {path.parent for path in paths if path.name == "Cargo.toml"}
        for path in filter(is_product, paths):
            text = tree.extractfile(str(path)).read().decode()
            crate = next(parent for parent in path.parents if parent in crates)
            lines[crate] += TEST_MODULE.sub("", text).count("\n")
    for crate, count in sorted(lines.items()):
        print(f"{count:7} {crate}")
    print(f"{lines.total():7} total")


if __name__ == "__main__":
    main(*sys.argv[1:])
