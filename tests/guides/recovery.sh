# shellcheck shell=bash disable=SC2154  # run.sh sets root and page
# Helpers for the recovery procedures. They need a local cluster.

# kill_node NODE: kills the manager, the agent and the data plane of a node. `addax up` starts them again.
kill_node() {
	local file
	for file in "$ADDAX_DIR/run/$1"-{manager,agent}.pid "$ADDAX_DIR/nodes/$1/agent/data-plane.pid"; do
		# The process ID is the first number in the file.
		[[ $(<"$file") =~ [0-9]+ ]]
		kill -KILL "${BASH_REMATCH[0]}"
	done
}
# is_volume VOLUME ROBUSTNESS
is_volume() { addax volume ls | grep -E "^$1 +[a-z]+ +$2 " >/dev/null; }
# is_down NODE
is_down() { { addax status || true; } | grep "Node $1 is down" >/dev/null; }
# write_file VOLUME FILE: creates a file that contains its own name.
write_file() { addax -q mount "$1" /mnt/setup >/dev/null && echo "$2" >"/mnt/setup/$2" && addax -q unmount "$1"; }
# follow_typing TEXT HEADING: follows a section on a terminal, and types TEXT at its confirmation prompt.
follow_typing() { SHELL=/bin/bash script -qec "$(printf '%q ' "$root/tests/support/scripts/follow.sh" "$root/docs/$page.md" "$2")" /dev/null <<<"$1"; }
