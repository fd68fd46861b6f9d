// Facts that are derived from a volume and its attachment, replicas and snapshots. They match the output of `addax volume show`.
import type { Attachment, Engine, Replica, Snapshot, Volume } from "../api/types";
import { parseSize } from "./format";
import { nameOf } from "./objects";

export const JOB_LABEL = "recurring-job.addax.io/";
export const GROUP_LABEL = "recurring-job-group.addax.io/";

export const sizeOf = (volume: Volume) => volume.status?.config?.size ?? parseSize(volume.spec.size);
export const robustnessOf = (volume: Volume) => volume.status?.robustness ?? "unknown";
export const isAttached = (volume: Volume) => !!volume.spec.nodeID && !volume.status?.maintenance;
export const isStandby = ({ spec, status }: Volume) => !!spec.standby && !status?.restore?.initialized;

/** Whether hosts are denied, because the volume is a standby volume or a restore has not completed. */
export function isRestoring({ spec, status }: Volume) {
  const restore = status?.restore;
  const awaitsData = (spec.fromBackup || spec.importFrom) && !restore?.initialized && restore?.phase !== "loading";
  return !!(awaitsData || restore?.incomplete || restore?.phase === "restoring");
}

/** Whether the volume's deletion proceeds. A volume that was deleted while in use keeps working until that is confirmed. */
export const isBeingErased = ({ metadata, status }: Volume) => !!metadata.deletionTimestamp && !status?.inUse;

/** The number of healthy in-sync replicas, or that of all in-sync replicas if their health has not been assessed. */
export const inSync = ({ status }: Volume) => status?.healthyReplicas ?? status?.config?.inSync.length ?? 0;

export function stateOf(volume: Volume) {
  const { metadata, status } = volume;
  if (metadata.deletionTimestamp) return isBeingErased(volume) ? "deleting" : "deletion pending";
  if (isRestoring(volume)) {
    return status?.restore?.phase === "failed"
      ? "restore failed"
      : status?.restore?.phase === "standby"
        ? "standby"
        : "restoring";
  }
  if (status?.restore?.phase === "loading") return "loading";
  return status?.maintenance ? "maintenance" : (status?.state ?? "creating");
}

export function assigned(volume: Volume, prefix: string) {
  const labels = Object.entries({ ...volume.status?.lastClaim?.jobLabels, ...volume.metadata.labels });
  return labels
    .filter(([key, value]) => key.startsWith(prefix) && value === "enabled")
    .map(([key]) => key.slice(prefix.length));
}

/** Maps each allowed host to its Secret. As in the manager, the volume's own Secrets take precedence over those of tickets. */
export function allowedHosts({ spec }: Volume, attachment: Attachment | undefined, node = spec.nodeID) {
  const hosts = new Map<string, string | undefined>(spec.allowedHosts?.map((host) => [host, undefined]));
  const tickets = attachment?.spec.tickets ?? {};
  for (const { nodeID, parameters } of Object.keys(tickets)
    .sort()
    .map((id) => tickets[id])) {
    if (nodeID === node)
      parameters?.allowedHosts?.forEach((host) => hosts.set(host, parameters.hostSecrets?.[host] ?? hosts.get(host)));
  }
  hosts.forEach((secret, host) => hosts.set(host, spec.hostSecrets?.[host] ?? secret));
  return hosts;
}

/** The NQN that represents the client of a node-local frontend. */
export const LOCAL_HOST = "nqn.2026-11.io.addax:host:local";

export const connectedHosts = ({ status }: Volume) =>
  (status?.connectedHosts ?? []).map((host) => (host === LOCAL_HOST ? "a client on the engine's node" : host));

export function endpointOf({ status }: Volume) {
  const { path, traddr, trsvcid } = status?.endpoint ?? {};
  return path || (traddr && `${traddr.includes(":") ? `[${traddr}]` : traddr}:${trsvcid}`);
}

const MODES = { RW: "in sync", WO: "rebuilding", LOST: "lost", ERR: "failed" };

/** Returns the state of a replica as the running engine reports it, or otherwise as the membership record lists it. */
export function replicaState({ status }: Volume, engine: Engine | undefined, replica: Replica) {
  const name = nameOf(replica);
  const mode = engine?.status?.currentState === "running" ? engine.status.replicaModes?.[name] : undefined;
  if (mode) return { state: MODES[mode.mode], progress: mode.progressPercent, message: mode.message };
  if (replica.metadata.deletionTimestamp) return { state: "deleting" };
  if (status?.quarantined?.some((entry) => entry.replica === name)) return { state: "quarantined" };
  if (replica.spec.failedAt) return { state: "failed" };
  if (!status?.config) return { state: "creating" };
  return { state: status.config.inSync.includes(name) ? "in sync" : "out of sync" };
}

/** A row of the snapshot tree. The row without a snapshot is the volume head. */
export interface TreeRow {
  snapshot?: Snapshot;
  /** The column of the row's marker. The lines of all columns to its left pass through the row. */
  lane: number;
  /** The column from which the line to the parent comes. It is unset if the row has no parent. */
  from?: number;
  hasChildren?: boolean;
}

/** Lays out the snapshot tree, oldest first. Only branches are indented, so that a chain of hundreds of snapshots fits the page. */
export function snapshotTree(volume: Volume, snapshots: Snapshot[]): TreeRow[] {
  const version = (snapshot: Snapshot) => snapshot.status?.treeVersion ?? 0;
  const taken = snapshots.filter((snapshot) => snapshot.status?.uuid).sort((a, b) => version(a) - version(b));
  const kept = taken.filter((snapshot) => !snapshot.metadata.deletionTimestamp);
  const record = volume.status?.config?.snapshots;
  // The head's parent is the latest snapshot since the last revert, or otherwise the snapshot to which the volume was reverted.
  const origin = volume.status?.deletedSnapshots?.[record?.headParent ?? ""]?.parent ?? record?.headParent;
  const headParent =
    kept.findLast(({ status }) => (status?.head ?? "") === (record?.head ?? "")) ??
    kept.find(({ status }) => status?.uuid === origin);
  // A parent has a lower version than its child, so the recursion ends even if the objects form a cycle.
  const parents = new Map(
    taken.map((child) => [
      child,
      taken.find((other) => nameOf(other) === child.status?.parent && version(other) < version(child)),
    ]),
  );
  const below = (parent: Snapshot | undefined, from: number): TreeRow[] => {
    const children = [
      ...taken.filter((child) => parents.get(child) === parent),
      ...(parent === headParent ? [undefined] : []),
    ];
    return children.flatMap((snapshot, index) => {
      const lane = parent && index < children.length - 1 ? from + 1 : from;
      const descendants = snapshot ? below(snapshot, lane) : [];
      return [{ snapshot, lane, from: parent && from, hasChildren: descendants.length > 0 }, ...descendants];
    });
  };
  const pending = snapshots.filter((snapshot) => !snapshot.status?.uuid);
  return [...below(undefined, 0), ...pending.map((snapshot) => ({ snapshot, lane: 0 }))];
}
