# shellcheck shell=bash
export PVC=data SIZE=320Mi
claim data addax
pod data
await condition=Ready pod/data
# Do not sync: the freeze must flush the file into the snapshot.
inside data 'echo hello >/data/greeting'
follow 'Before you begin'
follow '1. Take a snapshot'
inside data 'echo oops >/data/greeting'
follow '2. Restore the snapshot as a new PVC'
follow '3. Check the files'
is "the restored file" "$(inside restored 'cat /data/greeting')" hello
follow 'Clone a PVC'
pod clone
await condition=Ready pod/clone
is "the cloned file" "$(inside clone 'cat /data/greeting')" oops
kubectl delete pod/clone pod/data pvc/data
follow Undo
all_is_gone
