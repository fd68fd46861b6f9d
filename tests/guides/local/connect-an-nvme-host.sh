# shellcheck shell=bash disable=SC2154
# The guest tests connect the kernel, and quick_start.rs follows the section "Try a volume without root".
export HOST=192.0.2.21 HOST_NQN=nqn.2014-08.org.example:db1
for number in 1 2 3; do ip address add 192.0.2.1$number/32 dev lo; done
# shellcheck disable=SC2016
printf '#!/bin/sh\ncp "$1" host.key\n' >"$work/bin/scp"
chmod +x "$work/bin/scp"
cluster --address 192.0.2.11 --disk-size 20GiB

follow '1. Create and attach the volume'
follow '2. Copy the key to the host'
addax-perf run --target 192.0.2.11 --nqn nqn.2026-11.io.addax:volume:data --host-nqn $HOST_NQN --dhchap-secret-file host.key --size 4k --no-pin -q
follow '4. Check the result'
follow 'Disconnect the host'
addax volume ls | grep detached
