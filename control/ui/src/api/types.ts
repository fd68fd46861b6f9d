// The fields of the API objects that the UI reads. docs/reference/kinds.md describes them. The API server omits empty values.

export interface Condition {
  type: string;
  status: "True" | "False" | "Unknown";
  reason?: string;
  message?: string;
}
export interface Metadata {
  name: string;
  uid: string;
  resourceVersion: string;
  creationTimestamp: string;
  deletionTimestamp?: string;
  labels?: Record<string, string>;
  annotations?: Record<string, string>;
  finalizers?: string[];
}
export interface Named {
  metadata: Metadata;
}
export interface Resource<Spec = unknown, Status = unknown> extends Named {
  spec: Spec;
  status?: Partial<Status> & { conditions?: Condition[] };
}
export interface BackupReference {
  backupTarget: string;
  volume: string;
  backup?: string;
  id?: string;
  volumeUID?: string;
}

interface VolumeSpec {
  /** A number of bytes, or a quantity such as `10Gi`. */
  size: number | string;
  numberOfReplicas: number;
  minInSync: number;
  sectorSize?: number;
  frontend: string;
  dataLocality: string;
  checksums: boolean;
  writeThrough: boolean;
  nodeID?: string;
  backingImage?: string;
  flatten?: boolean;
  standby?: string;
  allowedHosts?: string[];
  hostSecrets?: Record<string, string>;
  source?: { snapshot: string; full?: boolean };
  fromBackup?: BackupReference;
  restore?: { id: string; from: BackupReference };
}
interface VolumeStatus {
  state: string;
  robustness: string;
  maintenance: boolean;
  inUse: boolean;
  currentNodeID: string;
  usedBytes: number;
  config: {
    epoch: number;
    size: number;
    inSync: string[];
    rebuilding?: string[];
    snapshots?: { head?: string; headParent?: string };
  };
  connectedHosts: string[];
  endpoint: { nqn?: string; traddr?: string; trsvcid?: number; transport?: string; path?: string };
  kubernetes: { persistentVolume?: string; persistentVolumeClaim?: string; pods?: string[] };
  lastBackup: { at?: string; error?: string };
  restore: {
    id?: string;
    phase: string;
    progress: number;
    error?: string;
    initialized?: boolean;
    incomplete?: boolean;
    restoredBackup?: string;
  };
  revert: { id: string; phase: string; snapshot: string; message?: string };
  trim: { id?: string; bytes?: number; error?: string; skipped?: string };
  integrity: { verify?: { phase: string; position?: number; repaired?: number; message?: string } };
  quarantined: { replica: string }[];
  recurringJobs: Record<string, { phase: string; message?: string }>;
}
export type Volume = Resource<VolumeSpec, VolumeStatus>;

export interface Ticket {
  type: string;
  nodeID: string;
  parameters?: { allowedHosts?: string[]; hostSecrets?: Record<string, string> };
}
export type Attachment = Resource<{ tickets?: Record<string, Ticket> }>;
export type Engine = Resource<
  { nodeID: string },
  {
    currentState: string;
    message: string;
    deniedHosts: string[];
    replicaModes: Record<string, { mode: "RW" | "WO" | "LOST" | "ERR"; progressPercent?: number; message?: string }>;
  }
>;
export type Replica = Resource<{ nodeID?: string; diskID?: string; failedAt?: string }, { currentState: string }>;
export type Snapshot = Resource<
  { volume: string; description?: string },
  {
    ready: boolean;
    uuid: string;
    parent: string;
    head: string;
    treeVersion: number;
    size: number;
    allocatedBytes: number;
    createdAt: string;
  }
>;

export interface DiskSpec {
  type: string;
  path?: string;
  nvme?: { traddr: string; trsvcid: number; nqn: string };
  tags?: string[];
  allowScheduling: boolean;
  evictionRequested?: boolean;
}
export interface DiskStatus {
  conditions?: Condition[];
  location?: string;
  storageMaximum: number;
  storageAvailable: number;
  storageScheduled: number;
  storageUsed?: number;
  scheduledReplicas?: Record<string, number>;
}
export type Node = Resource<
  {
    allowScheduling: boolean;
    evictionRequested?: boolean;
    zone?: string;
    tags?: string[];
    disks?: Record<string, DiskSpec>;
  },
  {
    agentAddress: string;
    dataPlane: string;
    capabilities: string[];
    kubernetes: { zone?: string };
    diskStatus: Record<string, DiskStatus>;
  }
>;
export type Orphan = Resource<
  { nodeID: string; diskID: string; volumeName: string; deleteData: boolean },
  { size: number }
>;

export type Backup = Resource<
  { volume: string; backupTarget: string; storedName?: string },
  {
    state: string;
    identity: { id?: string; volumeUID: string };
    progress: number;
    size: number;
    volumeSize: number;
    sectorSize: number;
    backingImage: string;
    snapshotCreatedAt: string;
  }
>;
export type BackupTarget = Resource<
  { url: string; readOnly?: boolean; suspend?: boolean; credentialSecret?: string },
  { lastSyncedAt: string }
>;
export type BackupVolume = Resource<
  { backupTarget: string; volume: string },
  {
    verify: {
      id: string;
      finished: boolean;
      error: string;
      checkedBlocks: number;
      repairedBlocks: number;
      badBlocks: number;
      corruptBackups?: string[];
    };
  }
>;
export type SystemBackup = Resource<{ backupTarget: string }, { state: string; createdAt: string; volumes: number }>;
export type SystemRestore = Resource<
  { systemBackup: string },
  { state: string; volumes: number; restoredVolumes: number; review?: string[] }
>;
export type RecurringJob = Resource<
  { task: string; schedule: string; timeZone: string; groups?: string[]; retain?: number; suspend: boolean },
  { lastScheduleTime: string; nextScheduleTime: string }
>;
export type BackingImage = Resource<
  { minNumberOfCopies: number; sectorSize?: number },
  {
    state: string;
    size: number;
    readyCopies: number;
    message: string;
    import: { progress: number };
  }
>;
export type EngineImage = Resource<{ binary: string }, { version: string }>;
export type Setting = Resource<{ value?: string }, { value: string; applied: boolean; message: string }>;

export interface Secret extends Named {
  data?: Record<string, string>;
}
export interface Event extends Named {
  type?: string;
  reason?: string;
  note?: string;
  regarding?: { kind?: string; name?: string };
  eventTime?: string;
  deprecatedLastTimestamp?: string;
  series?: { count: number; lastObservedTime: string };
}

/** The object type of each kind. */
export interface Kinds {
  Volume: Volume;
  VolumeAttachment: Attachment;
  Engine: Engine;
  Replica: Replica;
  Snapshot: Snapshot;
  Node: Node;
  Orphan: Orphan;
  Backup: Backup;
  BackupTarget: BackupTarget;
  BackupVolume: BackupVolume;
  BackupBackingImage: Resource;
  SystemBackup: SystemBackup;
  SystemRestore: SystemRestore;
  RecurringJob: RecurringJob;
  BackingImage: BackingImage;
  EngineImage: EngineImage;
  Setting: Setting;
  Secret: Secret;
  Event: Event;
}
export type Kind = keyof Kinds;
