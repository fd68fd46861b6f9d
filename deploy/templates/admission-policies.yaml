{{- /* These policies narrow the permissions that RBAC can only grant for a whole kind. docs/design/threat-model.md explains them. */ -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- include "addax.clusterMetadata" (list $ "addax-node") | nindent 2 }}
spec:
  matchConditions:
    - name: node-account
      expression: "request.userInfo.username.matches('^system:serviceaccount:addax-system:addax-(manager|agent|csi-node|host-.+)$')"
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: ["*"], operations: ["*"], resources: [configmaps, nodes, nodes/status, pods] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [backingimages, engineimages, nodes, recurringjobs] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [volumes] }
      - { apiGroups: [coordination.k8s.io], apiVersions: ["*"], operations: ["*"], resources: [leases] }
      - { apiGroups: [policy], apiVersions: ["*"], operations: ["*"], resources: [poddisruptionbudgets] }
      - { apiGroups: [storage.k8s.io], apiVersions: ["*"], operations: ["*"], resources: [volumeattachments] }
  variables:
    {{- include "addax.policyVariables" . | nindent 4 }}
    - name: account
      expression: request.userInfo.username.substring(size('system:serviceaccount:addax-system:addax-'))
    - name: node
      expression: >-
        variables.account.startsWith('host-') ? variables.account.substring(size('host-')) :
        request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([''])[0]
  validations:
    - message: a node may write only its own Lease
      expression: variables.resource != 'coordination.k8s.io/leases' || variables.name == variables.node
    - message: a node may write only its CSI registration and the ConfigMaps of support bundles
      expression: >-
        variables.resource != '/configmaps' ||
        (variables.account == 'csi-node' ? variables.name == 'addax-csi-' + variables.node : variables.name.startsWith('support.'))
    - message: a node may write only the PodDisruptionBudgets of guard pods
      expression: variables.resource != 'policy/poddisruptionbudgets' || variables.name.startsWith('addax-agent-')
    # The agent of another node would format the path, which could be its system disk.
    - message: a node may not register another node, or add or redefine a disk of another node
      expression: >-
        variables.resource != 'addax.io/nodes' || variables.name == variables.node || oldObject != null &&
        object.spec.?disks.orValue({}).all(name, name in oldObject.spec.?disks.orValue({}) &&
          [object.spec.disks[name]].all(new, [oldObject.spec.disks[name]].all(old,
            new.?type == old.?type && new.?path == old.?path && new.?nvme == old.?nvme && new.?size == old.?size &&
            new.?device == old.?device && (!new.?create.orValue(false) || old.?create.orValue(false)) &&
            (new.?erase.orValue('') == '' || new.?erase == old.?erase))))
    # The agent of another node would copy any of its files into a volume that this node can read.
    - message: a node may not import a file or a socket of another node, or change the source of an import
      expression: >-
        variables.resource != 'addax.io/volumes' || !has(object.spec.importFrom) ||
        (oldObject != null ? object.spec.?importFrom == oldObject.spec.?importFrom :
          !has(object.spec.importFrom.nodeID) || object.spec.importFrom.nodeID == variables.node)
    # Every agent would run the binary as root.
    - message: a node may not change the spec of an EngineImage
      expression: variables.resource != 'addax.io/engineimages' || oldObject != null && object.spec == oldObject.spec
    # The spec determines which URL an agent downloads, and which contents it accepts.
    - message: a node may not change the spec of a BackingImage, except to set its sector size
      expression: >-
        variables.resource != 'addax.io/backingimages' || oldObject != null &&
        dyn(oldObject.spec).all(field, field in dyn(object.spec) && dyn(object.spec)[field] == dyn(oldObject.spec)[field]) &&
        dyn(object.spec).all(field, field == 'sectorSize' || field in dyn(oldObject.spec))
    # A shorter retention would make the backup controller delete backups.
    - message: a node may not change the spec of a RecurringJob
      expression: variables.resource != 'addax.io/recurringjobs' || oldObject != null && object.spec == oldObject.spec
    # RBAC allows the remaining four only if fast pod failover or the node-down settings are enabled.
    - message: a node may delete only pods that have a persistent volume and that a StatefulSet or ReplicaSet recreates
      expression: >-
        variables.resource != '/pods' || object == null &&
        oldObject.spec.?volumes.orValue([]).exists(volume, has(volume.persistentVolumeClaim) || has(volume.ephemeral)) &&
        oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.kind in ['StatefulSet', 'ReplicaSet'])
    - message: a node may delete only the VolumeAttachments of csi.addax.io
      expression: variables.resource != 'storage.k8s.io/volumeattachments' || oldObject.spec.attacher == 'csi.addax.io'
    - message: a node may change only the taints out-of-service and addax.io/unreachable of a Kubernetes Node
      expression: >-
        variables.resource != '/nodes' || variables.keepsMetadata && object.metadata.?annotations == oldObject.metadata.?annotations &&
        [object.spec, oldObject.spec].all(spec, spec.all(field, field == 'taints' || object.spec[?field] == oldObject.spec[?field])) &&
        [[object, oldObject].map(node, node.spec.?taints.orValue([]).filter(taint,
          taint.key != 'node.kubernetes.io/out-of-service' && (taint.key != 'addax.io/unreachable' || taint.effect != 'NoSchedule')))
        ].all(others, others[0] == others[1])
    - message: a node may change the status of a Kubernetes Node only by removing volumes of csi.addax.io from volumesInUse
      expression: >-
        variables.resource != '/nodes' ||
        [object.status, oldObject.status].all(status, status.all(field,
          field == 'volumesInUse' || object.status[?field] == oldObject.status[?field])) &&
        object.status.?volumesInUse.orValue([]).all(name, name in oldObject.status.?volumesInUse.orValue([])) &&
        oldObject.status.?volumesInUse.orValue([]).all(name,
          name.startsWith('kubernetes.io/csi/csi.addax.io^') || name in object.status.?volumesInUse.orValue([]))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- include "addax.clusterMetadata" (list $ "addax-cluster-controller") | nindent 2 }}
spec:
  matchConditions:
    - { name: account, expression: "request.userInfo.username == 'system:serviceaccount:addax-system:addax-cluster-controller'" }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: ["*"], operations: ["*"], resources: [pods, secrets] }
      - { apiGroups: [""], apiVersions: ["*"], operations: [CREATE], resources: [namespaces, persistentvolumeclaims, persistentvolumes] }
      - { apiGroups: [storage.k8s.io], apiVersions: ["*"], operations: [CREATE], resources: [storageclasses] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE, DELETE], resources: [volumes] }
      - apiGroups: [admissionregistration.k8s.io, apiextensions.k8s.io]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [customresourcedefinitions, mutatingwebhookconfigurations, validatingwebhookconfigurations]
  variables: {{- include "addax.policyVariables" . | nindent 4 }}
  validations:
    # Kubernetes would fill a Secret of another type with the token of any service account in the namespace.
    - message: the cluster controller may write only its own Secrets, with type Opaque
      expression: >-
        variables.resource != '/secrets' || (object == null || object.type == 'Opaque') &&
        (variables.name in ['addax-node', 'addax-webhook'] || variables.name.startsWith('addax-csi-') || variables.name.startsWith('addax-psk-'))
    # An arbitrary pod in this namespace would be root on any node.
    {{- $agentImages := list (include "addax.imageReference" (list . "addax-node")) (include "addax.imageReference" (list . "addax-spdk")) }}
    - message: the cluster controller may create only unprivileged guard pods, and pull pods for the agent images of the chart
      expression: >-
        variables.resource != '/pods' || object == null ||
        object.spec.?serviceAccountName.orValue('default') == 'default' &&
        ['volumes', 'initContainers', 'hostPID', 'hostIPC', 'hostNetwork'].all(field, !(field in object.spec)) &&
        object.spec.containers.all(container,
          (variables.name.startsWith('addax-guard-') && container.image == '{{ .Values.sidecars.pause }}' && !('args' in container) ||
            variables.name.startsWith('addax-pull-') && container.?args.orValue([]) == ['--version'] &&
            container.image in {{ toJson $agentImages }}) &&
          container.securityContext.runAsNonRoot && !container.securityContext.allowPrivilegeEscalation &&
          ['command', 'env', 'envFrom', 'ports', 'lifecycle', 'livenessProbe', 'readinessProbe', 'startupProbe'].all(field,
            !(field in container)))
    - message: the cluster controller may delete only guard pods, pull pods, and agent pods whose rollout is automatic
      expression: >-
        variables.resource != '/pods' || object != null || variables.name.matches('^addax-(guard|pull)-')
        {{- if eq .Values.agent.updateStrategy "Automatic" }} ||
        oldObject.metadata.?labels[?'app.kubernetes.io/name'].orValue('') in ['addax-agent', 'addax-agent-spdk']
        {{- end }}
    {{- include "addax.persistentVolumeRules" . | nindent 4 }}
    # Otherwise, the claim could be provisioned from the data of another claim.
    - message: the cluster controller may create only claims that name their PersistentVolume and have no data source
      expression: >-
        variables.resource != '/persistentvolumeclaims' ||
        object.spec.?volumeName.orValue('') != '' && !has(object.spec.dataSource) && !has(object.spec.dataSourceRef)
    # Labels select the Pod Security level and the network policies of a namespace.
    - message: the cluster controller may create only namespaces without labels and annotations
      expression: >-
        variables.resource != '/namespaces' || !has(object.metadata.annotations) &&
        object.metadata.?labels.orValue({}).all(label, label == 'kubernetes.io/metadata.name')
    - message: the cluster controller may create only StorageClasses of csi.addax.io that are not the default
      expression: >-
        variables.resource != 'storage.k8s.io/storageclasses' || object.provisioner == 'csi.addax.io' &&
        object.metadata.?annotations.orValue({}).all(name, !name.endsWith('/is-default-class'))
    - message: the cluster controller may delete only the temporary volumes of image imports
      expression: variables.resource != 'addax.io/volumes' || object != null || variables.name.startsWith('import-')
    - message: the cluster controller may not set or change the source of an import
      expression: >-
        variables.resource != 'addax.io/volumes' || object == null || !has(object.spec.importFrom) ||
        oldObject != null && object.spec.?importFrom == oldObject.spec.?importFrom
    # A redirected webhook would see and change objects of the whole cluster.
    - message: the cluster controller may change only the caBundle of a webhook configuration
      expression: >-
        !variables.resource.endsWith('webhookconfigurations') || variables.keepsMetadata &&
        object.?webhooks.orValue([]).map(hook, hook.name) == oldObject.?webhooks.orValue([]).map(hook, hook.name) &&
        object.webhooks.all(new, oldObject.webhooks.exists(old,
          [new, old].all(hook, hook.all(field, field == 'clientConfig' || new[?field] == old[?field])) &&
          new.clientConfig.?service == old.clientConfig.?service && new.clientConfig.?url == old.clientConfig.?url))
    - message: the cluster controller may change only the caBundle of a CustomResourceDefinition
      expression: >-
        !variables.resource.endsWith('customresourcedefinitions') || variables.keepsMetadata &&
        [object.spec, oldObject.spec].all(spec, spec.all(field, field == 'conversion' || object.spec[?field] == oldObject.spec[?field])) &&
        ['service', 'url'].all(field,
          object.spec.conversion.?webhook.?clientConfig[?field] == oldObject.spec.conversion.?webhook.?clientConfig[?field])
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- include "addax.clusterMetadata" (list $ "addax-csi-controller") | nindent 2 }}
spec:
  matchConditions:
    - { name: account, expression: "request.userInfo.username == 'system:serviceaccount:addax-system:addax-csi-controller'" }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: ["*"], operations: ["*"], resources: [persistentvolumeclaims, persistentvolumes, services] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [volumes] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [UPDATE], resources: [backuptargets] }
      - { apiGroups: [discovery.k8s.io], apiVersions: ["*"], operations: ["*"], resources: [endpointslices] }
      - apiGroups: [storage.k8s.io, snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources:
          - volumeattachments
          - volumeattachments/status
          - volumegroupsnapshotcontents
          - volumegroupsnapshotcontents/status
          - volumesnapshotcontents
          - volumesnapshotcontents/status
          - volumesnapshots
  variables:
    {{- include "addax.policyVariables" . | nindent 4 }}
    - { name: specs, expression: "[object, oldObject].filter(version, version != null).map(version, version.spec)" }
  validations:
    {{- include "addax.persistentVolumeRules" . | nindent 4 }}
    - message: the CSI controller may not set or change the source of an import
      expression: >-
        variables.resource != 'addax.io/volumes' || object == null || !has(object.spec.importFrom) ||
        oldObject != null && object.spec.?importFrom == oldObject.spec.?importFrom
    # Another URL would send the backups and the credentials to any server.
    - message: the CSI controller may change only spec.sync of a BackupTarget
      expression: >-
        variables.resource != 'addax.io/backuptargets' || variables.keepsMetadata &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        [object.spec, oldObject.spec].all(spec, spec.all(field, field == 'sync' || object.spec[?field] == oldObject.spec[?field]))
    - message: the CSI controller may change only the annotations and finalizers of a claim or a VolumeSnapshot
      expression: >-
        !(variables.resource in ['/persistentvolumeclaims', 'snapshot.storage.k8s.io/volumesnapshots']) ||
        variables.keepsMetadata && object.spec == oldObject.spec
    # An external IP address or a foreign endpoint would divert other traffic, such as that of the webhooks.
    - message: the CSI controller may create only the ClusterIP Services of shares
      expression: >-
        variables.resource != '/services' || variables.name.startsWith('share-') && object.spec.type == 'ClusterIP' &&
        !has(object.spec.externalIPs) && !has(object.spec.selector)
    - message: the CSI controller may write only the EndpointSlices of shares
      expression: >-
        variables.resource != 'discovery.k8s.io/endpointslices' || variables.name.startsWith('share-') &&
        object.metadata.?labels[?'kubernetes.io/service-name'].orValue('') == variables.name
    - message: the CSI controller may change only the attachments and snapshot contents of csi.addax.io
      expression: >-
        !variables.resource.matches('(attachments|contents)$') ||
        variables.specs.all(spec, spec.?attacher.or(spec.?driver).orValue('') == 'csi.addax.io')
{{- range list "addax-node" "addax-cluster-controller" "addax-csi-controller" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{- include "addax.clusterMetadata" (list $ .) | nindent 2 }}
spec: { policyName: {{ . }}, validationActions: [Deny] }
{{- end }}
