# Shared functions that the benchmark scripts source; see README.md. Requires only a POSIX shell, socat and fio.
# shellcheck shell=sh
set -eu
# The benchmarks run scripts from the results directory as root.
umask go-w
here=$(cd "$(dirname "$0")" && pwd)
jobs=${*:-latency iops bandwidth mixed}
out=${OUT:-$PWD/fio-$(basename "$0" .sh)-$(date +%Y%m%d-%H%M%S)}
scratch=$(mktemp -d)
undo=:
trap 'set +e; eval "$undo"; rm -r "$scratch"' EXIT
trap 'exit 130' INT TERM

fail() {
	echo "$0: $*" >&2
	exit 1
}

need() {
	for program; do command -v "$program" >/dev/null || fail "$program is not installed"; done
}

# Registers a cleanup command. Cleanup commands run in reverse order.
at_end() {
	undo="$1; $undo"
}

# Retries a command until it succeeds, for up to a minute.
await() {
	tries=0
	until "$@" 2>/dev/null; do
		[ $((tries += 1)) -lt 600 ] || fail "not in time: $*"
		sleep 0.1
	done
}

# rpc METHOD PARAMS: stores the response in $answer.
rpc() {
	answer=$(printf '{"jsonrpc":"2.0","id":1,"method":"%s","params":%s}' "$1" "$2" | socat -t 120 - "UNIX:$RPC")
	case $answer in *'"result"'*) ;; *) fail "$1: $answer" ;; esac
}

# Prints the named string field of the last response.
told() {
	echo "$answer" | sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p"
}

# Ensures that an engine with the device $BDEV listens at $RPC.
engine() {
	need socat
	if [ -n "${RPC:-}" ]; then
		[ -n "${BDEV:-}" ] || fail "with RPC, BDEV has to name a device of that engine"
		return
	fi
	program=${ENGINE:-$here/../../target/release/addax-engine}
	[ -x "$program" ] || fail "there is no $program: run make build, or set ENGINE"
	RPC=$scratch/rpc BDEV=bench
	"$program" -m "${CPUMASK:-0x1}" -s "${BUFFERS_MIB:-128}" -r "$RPC" 2>"$out/engine.log" &
	at_end "kill $!; wait $!"
	await socat -u /dev/null "UNIX:$RPC"
	if [ -n "${DISK:-}" ]; then
		rpc bdev_uring_create "{\"name\":\"bench\",\"filename\":\"$DISK\",\"block_size\":4096}"
	else
		rpc bdev_malloc_create "{\"name\":\"bench\",\"block_size\":4096,\"num_blocks\":$((${SIZE_MIB:-1024} * 256))}"
	fi
}

# prepare DEVICE [ENGINE]: writes the final job files, and a script that runs them, to the results directory.
prepare() {
	sed -e "s|^filename=.*|$1|" -e "s/^ioengine=.*/ioengine=${2:-io_uring}/" -e "s/^runtime=.*/runtime=${RUNTIME:-30}/" \
		-e "s/^ramp_time=.*/ramp_time=${RAMP:-5}/" "$here/common.inc" >"$out/common.inc"
	# Fill the device first, because a thin device serves unwritten blocks without reading the disk.
	echo "set -e" >"$out/run"
	for job in fill $jobs; do
		cp "$here/$job.fio" "$out"
		echo "echo $job >&2; fio --eta=never --output-format=normal,terse --output=$job.txt $job.fio" >>"$out/run"
	done
}

# Prints one line per job and direction from fio's terse output.
summarize() {
	for job in $jobs; do grep '^3;' "$out/$job.txt"; done | awk -F';' '
		function time(field) { sub(/.*=/, "", field); return field }
		function line(way, at) {
			if ($(at - 1) > 0) printf format, $3, way, $(at + 1), int($at / 1024), time($(at + 11)), time($(at + 13)), time($(at + 14))
		}
		BEGIN { format = "%-24s %-6s %9s %7s %9s %9s %9s\n"; printf format, "job", "", "IOPS", "MiB/s", "p50/us", "p99/us", "p99.9/us" }
		{ line("read", 7); line("write", 48) }' | tee "$out/summary.txt"
	echo "results: $out" >&2
}

# Runs the jobs on this machine. Takes the same arguments as prepare.
measure() {
	prepare "$@"
	(cd "$out" && sh run) || fail "fio has failed; see $out"
	summarize
}

need fio
for job in $jobs; do [ -f "$here/$job.fio" ] || fail "there is no job $job: names of the .fio files in $here are allowed"; done
mkdir -p "$out"
out=$(cd "$out" && pwd)
{ uname -a; fio --version; grep -m1 'model name' /proc/cpuinfo || :; } >"$out/machine.txt"
