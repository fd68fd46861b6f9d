# Shared functions that the benchmark scripts source; see README.md. Requires only a POSIX shell.
# shellcheck shell=sh
set -eu
# The benchmarks run scripts from the results directory as root.
umask go-w
here=$(cd "$(dirname "$0")" && pwd)
jobs=${*:-latency iops bandwidth mixed}
out=${OUT:-$PWD/fio-$(basename "$0" .sh)-$(date +%Y%m%d-%H%M%S)}
scratch=$(mktemp -d)
# The name of the objects that this run creates. It is random, because the cleanup deletes them by name.
name=fio-$(cut -c 1-8 /proc/sys/kernel/random/uuid)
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
		[ $((tries += 1)) -lt 600 ] || fail "timed out waiting for: $*"
		sleep 0.1
	done
}

# Runs ADDAX, which defaults to the release build, or else to the installed binary.
cli() {
	built=${CARGO_TARGET_DIR:-$here/../../target}/release/addax
	[ -x "$built" ] || built=addax
	command -v "${ADDAX:=$built}" >/dev/null || fail "cannot find $ADDAX; run make build, or set ADDAX"
	"$ADDAX" --quiet "$@"
}

# volume FRONTEND [ATTACH OPTIONS]: creates a temporary volume and attaches it to NODE of an existing cluster, or by
# default to the first node of a temporary cluster.
# shellcheck disable=SC2016,SC2086  # Cleanup commands are expanded when they run. UP and CREATE are lists of words.
volume() {
	need fio
	if [ -z "${NODE:-}" ]; then
		unset ADDAX_KUBECONFIG
		# /tmp is often in memory.
		ADDAX_DIR=$(mktemp -d "${DATA_DIR:-/var/tmp}/addax-fio.XXXXXX")
		export ADDAX_DIR
		at_end 'cp -r "$ADDAX_DIR/log" "$out"; (cli down --delete --yes >/dev/null); rmdir "$ADDAX_DIR"'
		cli up --nodes "${REPLICAS:-3}" ${ADDRESS:+--address "$ADDRESS"} ${UP:-} >/dev/null
	fi
	[ -z "${NODE:-}" ] || at_end "cli volume detach $name --yes >/dev/null; cli volume rm $name --erase --yes >/dev/null"
	cli volume create "$name" --size "${SIZE_MIB:-1024}MiB" --replicas "${REPLICAS:-3}" --frontend "$1" ${CREATE:-} >/dev/null
	shift
	cli -o json volume attach "$name" --node "${NODE:-node-1}" "$@" >"$scratch/endpoint"
	# A ublk device would outlive the temporary cluster.
	[ -n "${NODE:-}" ] || at_end "cli volume detach $name --yes >/dev/null"
	cli volume show "$name" >"$out/volume.txt"
}

# Prints a field of the volume's endpoint.
endpoint() {
	sed -n "s/^ *\"$1\": //p" "$scratch/endpoint" | sed -n '1{s/,$//; s/"//g; p;}'
}

# subsystem TRANSPORT: unless NQN names an existing subsystem, creates a volume and sets the variables that describe
# its subsystem.
# shellcheck disable=SC2034  # The callers use the variables.
subsystem() {
	: "${HOST_NQN:=$(cat /etc/nvme/hostnqn 2>/dev/null || echo nqn.2026-11.io.addax:host:fio)}"
	if [ -n "${NQN:-}" ]; then
		: "${ADDRESS:=127.0.0.1}" "${PORT:=4420}"
		return
	fi
	if [ "$1" = rdma ] && [ -z "${NODE:-}" ]; then
		[ -n "${ADDRESS:-}" ] || fail "NVMe/RDMA cannot use loopback; set ADDRESS to the IP address of an RDMA interface"
		# Each further node would need another address.
		: "${REPLICAS:=1}"
		export ADDAX_DATA_PLANE=spdk
	fi
	volume "$(echo "$1" | sed s/tcp/nvmf/)" --host-nqn "$HOST_NQN"
	NQN=$(endpoint nqn) ADDRESS=$(endpoint traddr) PORT=$(endpoint trsvcid) secret=$(endpoint secret)
	cli host-secret export "$secret" --to "$scratch" >/dev/null
	DHCHAP_SECRET_FILE=$scratch/$secret.dhchapKey DHCHAP_CTRL_SECRET_FILE=$scratch/$secret.dhchapCtrlrKey
}

# prepare DEVICE [ENGINE [OPTION...]]: writes the final job files, and a script that runs them, to the results
# directory.
prepare() {
	sed -e "s|^filename=.*|$1|" -e "s/^ioengine=.*/ioengine=${2:-io_uring}/" -e "s/^runtime=.*/runtime=${RUNTIME:-30}/" \
		-e "s/^ramp_time=.*/ramp_time=${RAMP:-5}/" "$here/common.inc" >"$out/common.inc"
	[ $# -le 2 ] || (shift 2 && printf '%s\n' "$@" >>"$out/common.inc")
	# Fill the device first, because a thin device serves unwritten blocks without reading the disk.
	echo "set -e; { uname -a; fio --version; grep -m1 'model name' /proc/cpuinfo || :; } >machine.txt" >"$out/run"
	for job in fill $jobs; do
		cp "$here/$job.fio" "$out"
		echo "echo $job >&2; ${fio_env:-} fio --eta=never --output-format=normal,terse --output=$job.txt $job.fio" >>"$out/run"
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

for job in $jobs; do [ -f "$here/$job.fio" ] || fail "there is no job $job: names of the .fio files in $here are allowed"; done
mkdir -p "$out"
out=$(cd "$out" && pwd)
