# Agents and node plugins are privileged, for the reasons in templates/agent.yaml and templates/csi-node.yaml.
apiVersion: v1
kind: Namespace
metadata:
  name: addax-system
  labels: { pod-security.kubernetes.io/enforce: privileged }
