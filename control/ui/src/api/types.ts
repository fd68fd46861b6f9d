// The types of the API objects. Those of Addax are generated from the CRDs by `npm run check`, and docs/reference/kinds/
// describes them. For the kinds of Kubernetes, this file lists the fields that the UI reads.
import type * as crds from "./crds";

export type * from "./crds";
export type Attachment = crds.VolumeAttachment;
export type Condition = NonNullable<NonNullable<crds.Volume["status"]>["conditions"]>[number];
export type DiskSpec = NonNullable<crds.Node["spec"]["disks"]>[string];
export type DiskStatus = NonNullable<NonNullable<crds.Node["status"]>["diskStatus"]>[string];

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
  Volume: crds.Volume;
  VolumeAttachment: crds.VolumeAttachment;
  Engine: crds.Engine;
  Replica: crds.Replica;
  Snapshot: crds.Snapshot;
  Node: crds.Node;
  Orphan: crds.Orphan;
  Backup: crds.Backup;
  BackupTarget: crds.BackupTarget;
  BackupVolume: crds.BackupVolume;
  BackupBackingImage: crds.BackupBackingImage;
  SystemBackup: crds.SystemBackup;
  SystemRestore: crds.SystemRestore;
  RecurringJob: crds.RecurringJob;
  BackingImage: crds.BackingImage;
  EngineImage: crds.EngineImage;
  Setting: crds.Setting;
  Secret: Secret;
  Event: Event;
}
export type Kind = keyof Kinds;
