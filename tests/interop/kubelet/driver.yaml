# Capabilities of the driver, as installed by the chart, for the Kubernetes storage tests.
StorageClass: { FromExistingClassName: addax }
SnapshotClass: { FromExistingClassName: addax }
VolumeAttributesClass: { FromExistingClassName: addax-limited }
DriverInfo:
  Name: csi.addax.io
  SupportedSizeRange: { Min: 320Mi }
  SupportedFsType: { "": {}, ext4: {}, xfs: {} }
  SupportedMountOption: { noatime: {} }
  Capabilities:
    persistence: true
    block: true
    fsGroup: true
    volumeMountGroup: true
    exec: true
    multipods: true
    RWX: true
    snapshotDataSource: true
    pvcDataSource: true
    controllerExpansion: true
    nodeExpansion: true
    offlineExpansion: true
    onlineExpansion: true
    readWriteOncePod: true
    capReadOnlyMany: true
# The nodes share a few CPUs with each other and with the tests.
Timeouts:
  PodStart: 15m
  PodDelete: 15m
  ClaimProvision: 15m
  ClaimBound: 15m
  DataSourceProvision: 15m
  PVCreate: 15m
  PVDelete: 15m
  SnapshotCreate: 15m
  SnapshotDelete: 15m
