# shellcheck shell=bash disable=SC2154
# shellcheck source=tests/guides/hosts.sh
. "$root/tests/guides/hosts.sh"
plain_cluster
for step in '1. Create the volume' '2. Enroll the client' '3. Mount the volume' '4. Check the result'; do follow "$step"; done

follow 'Expand the volume'
has_grown() { [ "$(blockdev --getsize64 "$(findmnt -no SOURCE /mnt/data)")" = $((11 << 30)) ]; }
eventually has_grown
follow 'Move the volume to another node'
[ "$(dd if=/mnt/data/greeting iflag=direct bs=4k status=none)" = hello ]

follow 'Unmount and delete the volume'
on 1 addax trash ls | grep -w data
