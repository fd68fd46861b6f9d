// The PersistentVolumeClaims of volumes and backups, as `namespace/name`. They follow `claim` in the API crate.
import type { Backup, Volume } from "../api/types";

export const claimOf = (volume?: Volume) => volume?.status?.kubernetes?.persistentVolumeClaim;
export const namespaceOf = (claim?: string) => claim?.split("/")[0];

/** Parses a stored label. A store can contain any text. */
function stored(backup: Backup, label: string): Record<string, unknown> {
  try {
    return JSON.parse(backup.status?.labels?.[label] ?? "{}") ?? {};
  } catch {
    return {};
  }
}

/** Returns the claim that a backup records, or else the claim of `volume` if the backup is one of that volume. */
export function claimOfBackup(backup: Backup, volume?: Volume) {
  const { namespace, pvcName, lastPVCRefAt } = stored(backup, "KubernetesStatus");
  if (namespace && pvcName && !lastPVCRefAt) return `${namespace}/${pvcName}`;
  const uid = backup.status?.identity?.volumeUID;
  const isOwn = uid ? uid === (volume?.status?.uuid || volume?.metadata.uid) : !backup.spec.storedName;
  return isOwn ? claimOf(volume) : undefined;
}

/** Returns a property of the claim that was backed up, such as `storageClassName`, or an empty string. */
export const originalProperty = (backup: Backup, name: string) =>
  String(stored(backup, "addax.io/claim-spec")[name] ?? "");
