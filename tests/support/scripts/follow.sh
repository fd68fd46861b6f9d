#!/bin/bash
# Usage: follow.sh PAGE [HEADING]
# Runs the `sh` code blocks of a page, or of one of its sections, in a single shell.
set -eu
blocks=$(awk -v wanted="${2:-}" '
	/^```/ { is_script = !is_block && $0 == "```sh"; is_block = !is_block; next }
	!is_block && sub(/^#+ /, "") { heading = $0 }
	is_script && (wanted == "" || heading == wanted)' "$1")
[ -n "$blocks" ] || { echo "nothing to follow in: $*" >&2 && exit 1; }
exec bash -exo pipefail -c "$blocks"
