# shellcheck shell=bash disable=SC2154
# shellcheck source=tests/guides/hosts.sh
. "$root/tests/guides/hosts.sh"
# The guest tests run the commands of libvirt.
plain_cluster
for step in '1. Create the volume' '2. Connect the volume' '3. Add the disk to the domain' '4. Check the result'; do follow "$step"; done
[ "$(blockdev --getss "$(sed -n "s/.*<source dev='\(.*\)'.*/\1/p" disk.xml)")" = 512 ]

follow 'Migrate the domain'
[ -s token ]
follow 'Remove the disk'
on 1 addax volume ls | grep detached
