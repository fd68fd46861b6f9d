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
