# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
create_shop
start_bucket 192.0.2.1
export URL=s3://backups@us-east-1/longhorn PVC=data-db-0
# A volume of another system stands in for Longhorn's. The fixture has no file system, so no pod can start on either volume.
echo "{apiVersion: v1, kind: PersistentVolume, metadata: {name: old}, spec: {storageClassName: longhorn, accessModes: [ReadWriteOnce],
	persistentVolumeReclaimPolicy: Delete, capacity: {storage: 64Mi}, csi: {driver: driver.longhorn.io, volumeHandle: old}}}" | apply
create_claim longhorn
await 'jsonpath={.status.phase}=Bound' -n shop pvc/$PVC
create_web 0
kubectl -n shop patch deployment web -p '{"spec": {"template": {"spec": {"nodeSelector": {"absent": "label"}}}}}'

steps 1
fixtures=$root/tests/fixtures/backup-stores
tar --zstd -xf "$fixtures/full-lz4.tar.zst"
find backupstore -type f | while read -r file; do s3 PUT "backups/longhorn/$file" -T "$file"; done
newest=$(jq '.stores[] | select(.file == "full-lz4.tar.zst") | .backups[-1]' "$fixtures/manifest.json")
BACKUP=$(jq -r .name <<<"$newest")
export BACKUP
steps 2 3 4 5

is "the phase of the old volume" "$(kubectl get pv old -o 'jsonpath={.status.phase}')" Released
addax backup-target create default s3://backups@us-east-1/prod --credentials-from-env
addax backup create shop/$PVC --name moved
volume=$(kubectl -n shop get pvc $PVC -o 'jsonpath={.spec.volumeName}')
addax backup export --target s3://backups@us-east-1/prod --volume "$volume" --backup moved --to moved.img
is "the checksum of the new volume" "$(sha256sum <moved.img)" "$(jq -r .sha256 <<<"$newest")  -"
