# The cluster controller serves these webhooks and keeps their `caBundle` up to date.
# They are optional. If they are unavailable or deleted, the API server admits every object that the schemas allow.
apiVersion: v1
kind: Service
metadata: { name: addax-webhook, namespace: addax-system }
spec:
  selector: { app.kubernetes.io/name: addax-cluster-controller }
  ports: [{ name: https, port: 443, targetPort: 9443 }]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: { name: addax-webhook }
webhooks:
  - name: mutate.addax.io
    clientConfig:
      service: { name: addax-webhook, namespace: addax-system, path: /mutate }
    rules:
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [CREATE]
        resources: [nodes, snapshots, volumeattachments, volumes]
    matchConditions:
      - name: not-by-a-manager
        expression: "!has(request.options.fieldManager) || request.options.fieldManager != 'addax-manager'"
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
    admissionReviewVersions: [v1]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: addax-webhook }
webhooks:
  - name: validate.addax.io
    clientConfig:
      service: { name: addax-webhook, namespace: addax-system, path: /validate }
    rules:
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [CREATE]
        resources: ["*"]
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [UPDATE]
        resources: [nodes, recurringjobs, replicas, volumeattachments, volumes]
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [DELETE]
        resources: [engineimages, engines, nodes, replicas, sharemanagers, volumeattachments]
    matchConditions:
      # A failover must not wait for the webhook of a lost node.
      - name: not-an-engine-that-addax-deletes
        expression: "request.resource.resource != 'engines' || !request.userInfo.username.startsWith('system:serviceaccount:addax-system:')"
      - name: not-by-a-manager
        expression: "!has(request.options.fieldManager) || request.options.fieldManager != 'addax-manager'"
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
    admissionReviewVersions: [v1]
