# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
cluster --disk-size 1GiB
addax -q volume create data --size 64MiB
mount_with_data data
mkdir store
addax -q backup-target create default "vfs://$work/store"
addax -q recurring-job create nightly --task backup --schedule '0 1 * * *' --group default --retain 14
addax -q recurring-job run-now nightly
allow_findings

VOLUME=data follow
volume_has data '.spec.minInSync == 2'
for setting in offline-replica-rebuilding replica-traffic-encryption; do
	[ "$(objects get settings.addax.io $setting -o 'jsonpath={.spec.value}')" = true ]
done
objects get recurringjobs.addax.io system
has_data data
