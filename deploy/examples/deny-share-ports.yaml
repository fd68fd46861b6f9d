# Prevents the pods of a namespace from connecting directly to the NFS servers of shares. Their volumes are unaffected,
# because the node mounts them.
#
# This policy allows all other TCP, UDP and SCTP traffic, and NetworkPolicies are additive. If the namespace already has
# egress policies, exclude TCP ports 21000 to 28999 in those instead.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: deny-share-ports }
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - ports:
        - { protocol: TCP, port: 1, endPort: 20999 }
        - { protocol: TCP, port: 29000, endPort: 65535 }
        - { protocol: UDP }
        - { protocol: SCTP }
    # Other pods may use any port.
    - to: [{ namespaceSelector: {} }]
