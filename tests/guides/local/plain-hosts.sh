# shellcheck shell=bash disable=SC2154
# shellcheck source=tests/guides/hosts.sh
. "$root/tests/guides/hosts.sh"
machines 1 2 3

follow | tee output
[ "$(grep -c 'Voter  *ready' output)" = 3 ]
grep -qx hello output
grep -q 'would survive the loss of any one machine' output
for number in 1 2 3; do on $number test ! -e /var/lib/addax/cluster.json; done
