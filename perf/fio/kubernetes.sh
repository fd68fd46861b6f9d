#!/bin/sh
# Runs fio as a Kubernetes Job on a temporary PersistentVolumeClaim, in kubectl's current context and namespace.
# See README.md.
# shellcheck source=rig.inc.sh
. "$(dirname "$0")/rig.inc.sh"

need kubectl
kubectl get storageclass "${STORAGE_CLASS:=addax}" >/dev/null ||
	fail "cannot read StorageClass $STORAGE_CLASS; install Addax, or set STORAGE_CLASS"
# The default seccomp profiles of container runtimes block io_uring.
prepare filename=/dev/volume libaio
selector=${NODE:+kubernetes.io/hostname: \"$NODE\"}
cat >"$out/job.yaml" <<YAML
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: $name }
spec:
  storageClassName: "$STORAGE_CLASS"
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  resources: { requests: { storage: ${SIZE_MIB:-1024}Mi } }
---
apiVersion: batch/v1
kind: Job
metadata: { name: $name }
spec:
  backoffLimit: 0
  activeDeadlineSeconds: ${TIMEOUT:-3600}
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      nodeSelector: { $selector }
      containers:
        - name: fio
          image: "${IMAGE:-docker.io/library/alpine:3}"
          workingDir: /results
          command:
            - sh
            - -ec
            # The log returns the reports, with the file name before each line.
            - |
              command -v fio || apk add --no-cache fio
              trap 'grep -H ^ *.txt' EXIT
              cp /jobs/*.fio /jobs/common.inc .
              sh /jobs/run 2>&1
          volumeDevices: [{ name: volume, devicePath: /dev/volume }]
          volumeMounts: [{ name: jobs, mountPath: /jobs }, { name: results, mountPath: /results }]
      volumes:
        - { name: volume, persistentVolumeClaim: { claimName: $name } }
        - { name: jobs, configMap: { name: $name } }
        - { name: results, emptyDir: {} }
YAML
cp "$out"/*.fio "$out/common.inc" "$out/run" "$scratch"
at_end "kubectl delete --ignore-not-found --timeout=10m job,pvc,configmap $name >&2"
kubectl create configmap "$name" --from-file "$scratch" >&2
kubectl create -f "$out/job.yaml" >&2
echo "waiting for the Job; to follow its progress, run: kubectl logs -f job/$name" >&2

# `kubectl wait` cannot wait for either of two conditions. The Job's deadline ends this loop.
while sleep 5; do
	state=$(kubectl get "job/$name" -o 'jsonpath={.status.conditions[?(@.status=="True")].type}')
	case $state in *Complete* | *Failed*) break ;; esac
done
for kind in job pvc pod; do kubectl describe $kind "$name" || :; done >"$out/objects.txt" 2>&1
kubectl logs "job/$name" >"$out/pod.log" || fail "cannot read the log of Job $name; see $out/objects.txt"
for report in machine fill $jobs; do sed -n "s/^$report\.txt://p" "$out/pod.log" >"$out/$report.txt"; done
case $state in *Failed*) fail "Job $name has failed; see pod.log and objects.txt in $out" ;; esac
summarize
