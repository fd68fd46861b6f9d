#!/usr/bin/env python3
"""Prints the line coverage of `control/controllers/plan` by its own tests, excluding test code, and fails if it is below GOAL.

Requires llvm-cov and llvm-profdata for the LLVM version that `rustc -vV` reports, from $LLVM_BIN or rustup's llvm-tools.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

GOAL = 95
CRATE = Path(__file__).resolve().parents[3] / "control/controllers/plan"


def run(*args, **env):
    return subprocess.run(args, cwd=CRATE, env=os.environ | env, check=True, stdout=subprocess.PIPE, text=True).stdout


llvm = Path(os.environ.get("LLVM_BIN") or Path(run("rustc", "--print", "target-libdir").strip()).parent / "bin")
built = run("cargo", "rustc", "--lib", "--profile", "test", "--message-format", "json", "--", "-Cinstrument-coverage")
tests = [found for line in built.splitlines() if (found := json.loads(line).get("executable"))][-1]
with tempfile.TemporaryDirectory() as folder:
    print(run(tests, LLVM_PROFILE_FILE=f"{folder}/raw", PROPTEST_RNG_SEED="1").strip().splitlines()[-1])
    run(llvm / "llvm-profdata", "merge", f"{folder}/raw", "-o", f"{folder}/merged")
    report = run(llvm / "llvm-cov", "export", "-format=lcov", f"-instr-profile={folder}/merged", tests, CRATE / "src")

lines = missed = 0
for path, record in re.findall(r"SF:(.*?)\n(.*?)end_of_record", report, re.S):
    name = str(Path(path).relative_to(CRATE / "src"))
    if re.search(r"^testing/|tests\.rs$", name):
        continue
    end = Path(path).read_text().split("#[cfg(test)]\nmod tests {")[0].count("\n")
    counts = [(line, count) for line, count in re.findall(r"^DA:(\d+),(\d+)", record, re.M) if int(line) <= end]
    not_run = [line for line, count in counts if count == "0"]
    lines, missed = lines + len(counts), missed + len(not_run)
    if not_run:
        print(f"{name}: not run: {' '.join(not_run)}")
percent = 100 * (lines - missed) / lines
print(f"{lines - missed} of {lines} lines: {percent:.1f} %")
sys.exit(percent < GOAL)
