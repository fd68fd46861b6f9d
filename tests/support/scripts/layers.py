#!/usr/bin/env python3
"""Rejects a top-level module that imports from a layer above it, in the agent and in the engine. Test code is exempt.

Usage: tests/support/scripts/layers.py

The order comes from the paragraph "*Layers.*" in the `lib.rs` of each crate, which names the modules from the bottom up.
A module may import only those that precede it, so there are no cycles either.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CRATES = ["control/node/agent", "spdk-engine/engine"]


def violations(source):
    paragraph = re.search(r"\*Layers\.\*(.*?)\n(?!//! )", (source / "lib.rs").read_text(), re.S)
    order = re.findall(r"`(\w+)`", paragraph[1])
    for path in sorted(source.rglob("*.rs")):
        parts = path.relative_to(source).with_suffix("").parts
        if parts == ("lib",) or "tests" in parts:
            continue
        name = path.relative_to(ROOT)
        if parts[0] not in order:
            yield f"{name}: the module {parts[0]} has no layer; add it to the list in lib.rs"
            continue
        code = re.sub(r"//.*", "", path.read_text().split("mod tests {")[0])
        depth = len(parts) - (parts[-1] == "mod")
        # An item that the crate root re-exports, and a group of imports, hide their module and are rejected too.
        for imported in re.findall(rf"\b(?:crate::|(?:super::){{{depth}}})(\w+|\{{)", code):
            if imported not in order[: order.index(parts[0]) + 1]:
                yield f"{name}: crate::{imported} is not in a layer below {parts[0]}; move the shared item down"


if errors := [error for crate in CRATES for error in violations(ROOT / crate / "src")]:
    sys.exit("\n".join(errors))
