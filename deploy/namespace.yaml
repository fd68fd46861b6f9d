# Agents and node plugins are privileged, for the reasons in templates/agent.yaml and templates/csi-node.yaml.
apiVersion: v1
kind: Namespace
metadata:
  name: addax-system
  labels: { pod-security.kubernetes.io/enforce: privileged }
  # The namespace contains the objects of all volumes, so GitOps tools must not delete it (docs/reference/installation.md).
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
