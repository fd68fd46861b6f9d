// Facts that are derived from conditions, nodes and events.
import type { Condition, DiskSpec, DiskStatus, Event, Named, Node } from "../api/types";
import { bytes } from "./format";

type WithConditions = { conditions?: Condition[] } | undefined;

export const nameOf = (object: Named) => object.metadata.name;
export const condition = (status: WithConditions, type: string) =>
  status?.conditions?.find((found) => found.type === type);
export const isTrue = (status: WithConditions, type: string) => condition(status, type)?.status === "True";

/** Returns the reason of a condition as a lower-case phrase, such as "manager down". */
export const reasonOf = (status: WithConditions, type: string) =>
  (condition(status, type)?.reason ?? "pending").replace(/(?<=[a-z])(?=[A-Z])/g, " ").toLowerCase();

/** Returns the message of a condition unless the condition is true. */
export const obstacle = (status: WithConditions, type: string) =>
  isTrue(status, type) ? "" : (condition(status, type)?.message ?? "");

/** A disk has no spec while it is being removed, and no status until its node reports it. */
export interface Disk {
  node: string;
  name: string;
  /** The status is stale while the node is down. */
  isNodeDown: boolean;
  spec?: DiskSpec;
  status?: DiskStatus;
}

export function disksOf({ metadata, spec, status }: Node): Disk[] {
  const names = Object.keys({ ...spec.disks, ...status?.diskStatus });
  return names.map((name) => ({
    node: metadata.name,
    name,
    isNodeDown: !isTrue(status, "Ready"),
    spec: spec.disks?.[name],
    status: status?.diskStatus?.[name],
  }));
}

export const replicaCount = (disk: Disk) => Object.keys(disk.status?.scheduledReplicas ?? {}).length;

export function capacity(disks: Disk[]) {
  const sum = (field: Extract<keyof DiskStatus, `storage${string}`>) =>
    disks.reduce((total, disk) => total + (disk.status?.[field] ?? 0), 0);
  const sumOfAccounts = (field: "limit" | "promised" | "droppable" | "demand") =>
    disks.reduce((total, disk) => total + (disk.status?.space?.[field] ?? 0), 0);
  return {
    total: sum("storageMaximum"),
    used: sum("storageUsed"),
    free: sum("storageAvailable"),
    limit: sumOfAccounts("limit"),
    promised: sumOfAccounts("promised"),
    droppable: sumOfAccounts("droppable"),
    trash: sum("storageTrash"),
    demand: sumOfAccounts("demand"),
  };
}

/** Lists the droppable space, the trash and the demand of disks, unless they are 0. */
export function spaceDetails(disks: Disk[]) {
  const sizes = capacity(disks);
  const parts = (["droppable", "trash", "demand"] as const).filter((part) => sizes[part]);
  return parts.map((part) => `${bytes(sizes[part])} ${part}`);
}

export const lastSeen = (event: Event) =>
  event.series?.lastObservedTime ??
  event.deprecatedLastTimestamp ??
  event.eventTime ??
  event.metadata.creationTimestamp;

/** Returns the volume to which the object of an event belongs. Names are used, so that deleted replicas are included. */
export function volumeOfEvent({ regarding: { kind, name } = {} }: Event) {
  if (kind === "Volume" || kind === "VolumeAttachment") return name;
  if (kind === "Engine" || kind === "Replica") return name?.replace(/-(e|r-[a-z0-9]{8})$/, "");
}
