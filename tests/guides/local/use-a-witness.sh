# shellcheck shell=bash disable=SC2154
# shellcheck source=tests/guides/hosts.sh
. "$root/tests/guides/hosts.sh"
machines 1 2 3
for step in '1. Install the packages' '2. Start the storage nodes' '3. Add the witness'; do follow "$step"; done
follow '4. Check the result' | tee output
grep -q 'would survive the loss of any one machine' output
has_replicas() { on 1 addax volume ls | grep "healthy .* $1/$1 "; }
has_replicas 2

follow 'Turn the witness into a storage node'
on 1 addax -q volume attach data --node node-1 --host-nqn nqn.2026-11.io.addax:host:test >/dev/null
eventually has_replicas 3
