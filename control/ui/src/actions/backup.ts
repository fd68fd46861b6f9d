// The actions on backups, backup targets and system backups. Only an explicit deletion of a backup removes stored data.
import { json } from "../api/http";
import { create, find, get, ignoring, list, ownedBy, patch, patchSpec, remove } from "../api/objects";
import { waitFor } from "../api/store";
import type { Backup, BackupTarget, SystemBackup, Volume } from "../api/types";
import { originalProperty } from "../model/claims";
import { MIB, bytes, parseSeconds, parseSize, plural } from "../model/format";
import { givenName } from "../model/names";
import { nameOf } from "../model/objects";
import { isRestoring } from "../model/volume";
import {
  type Action,
  type Actions,
  type Field,
  type Values,
  addax,
  editing,
  ensure,
  flagsOf,
  inSeconds,
  nameField,
  objectsOf,
  randomHex,
  requestId,
  specOf,
} from "./action";
import { HOST_TICKET_TYPES, ticketsOf, usableVolume } from "./attachment";
import { createInVolume } from "./scoped";

const FINALIZER = "addax.io/backup";

export const TARGET: Field = {
  name: "backupTarget",
  label: "Backup target",
  flag: "--target",
  initial: "default",
  required: true,
  source: objectsOf("BackupTarget", (target) => !target.spec.readOnly),
};

export async function requireWritable(name: string) {
  const target = await find("BackupTarget", name);
  ensure(target, `Backup target ${name} does not exist. Add it on the Backups page.`);
  ensure(!target.spec.readOnly, `Backup target ${name} is read-only. Edit the target to allow changes.`);
}

/** Generates a name with 64 random bits, because several clusters may write to one store. */
export const storedName = (prefix: string) => `${prefix}-${randomHex(8)}`;
const referenceOf = ({ metadata, spec, status }: Backup) => ({
  backupTarget: spec.backupTarget,
  volume: spec.volume,
  backup: spec.storedName || givenName({ metadata, spec }),
  id: status?.identity?.id,
  volumeUID: status?.identity?.volumeUID,
});

/** Returns the spec of a volume that is restored from a backup, and fails if the backup cannot be restored. */
export async function restorable(name: string) {
  const backup = await get("Backup", name);
  const { metadata, status } = backup;
  ensure(
    !metadata.deletionTimestamp && status?.state === "completed",
    `Backup ${name} is incomplete or is being deleted. Choose another backup.`,
  );
  ensure(
    !status.conditions?.some(({ type }) => type === "Ambiguous"),
    `Backup ${name} is unencrypted, but has the name of an encrypted one, so it may be forged. Choose another backup.`,
  );
  await get("BackupTarget", backup.spec.backupTarget);
  return {
    fromBackup: referenceOf(backup),
    size: Math.ceil((status.volumeSize || 1) / MIB) * MIB,
    sectorSize: status.sectorSize || 4096,
    // A store allows image names that Kubernetes does not.
    backingImage: status.backingImage
      ?.replace(/[^a-z0-9]/gi, "-")
      .toLowerCase()
      .slice(0, 40)
      .replace(/^-+|-+$/g, ""),
  };
}

export function backUp(volume: Volume, snapshot?: string, isNamed = true): Action {
  const name = nameOf(volume);
  const fields: Field[] = [
    { ...nameField(63), required: false, flag: "--name", placeholder: "Generated", visible: () => isNamed },
    TARGET,
    { name: "full", label: "Read and upload every block again", type: "switch", flag: "--full" },
  ];
  return {
    label: "Back up",
    title: snapshot ? `Back up snapshot ${snapshot}` : `Back up volume ${name}`,
    fields,
    description: "If possible, only the blocks that changed since the previous backup are uploaded.",
    command: (values) =>
      addax("backup create", name, ...(snapshot ? ["--snapshot", snapshot] : []), ...flagsOf(fields, values)),
    async run({ backupTarget, full, ...values }) {
      await usableVolume(name);
      await requireWritable(backupTarget);
      const spec = { volume: name, backupTarget, snapshot, full: !!full };
      // The CSI driver searches by this label for a backup whose object has another name.
      const labels = { "addax.io/backup-target": backupTarget };
      return createInVolume("Backup", values.name || storedName("backup"), spec, { labels });
    },
  };
}

export function restoreInPlace(volume: Volume): Action {
  const name = nameOf(volume);
  return {
    label: "Restore from backup",
    title: `Restore volume ${name}`,
    confirm: name,
    description:
      "The backup replaces the contents of the volume. If the restore fails or is cancelled, the earlier contents return.",
    fields: [
      {
        name: "backup",
        label: "Backup",
        required: true,
        source: objectsOf("Backup", (backup) => backup.status?.state === "completed"),
      },
    ],
    command: ({ backup }) => addax("volume restore", name, "--from-backup", backup),
    async run({ backup }) {
      const [{ spec, status }, { fromBackup, size, sectorSize }] = [await usableVolume(name), await restorable(backup)];
      ensure(
        size <= (status?.config?.size ?? 0),
        `Backup ${backup} needs ${bytes(size)}. Expand volume ${name} first.`,
      );
      const isHeld = (await ticketsOf(name)).some(([, ticket]) => HOST_TICKET_TYPES.includes(ticket.type));
      ensure(!isHeld, `Volume ${name} is attached to ${spec.nodeID}. Detach it first.`);
      await patchSpec("Volume", name, { restore: { id: requestId(), from: fromBackup, notAfter: inSeconds(600) } });
      if (sectorSize !== spec.sectorSize) {
        return `The backup has ${sectorSize}-byte sectors, but the volume has ${spec.sectorSize}-byte sectors. Hosts may be unable to use its file system.`;
      }
    },
  };
}

/** The UI server runs the steps of the command, because the claim is outside the namespace that the browser can reach. */
export function restoreToNewClaim(backup: Backup, original?: string): Action {
  const owner = original ?? backup.spec.volume;
  const like = (property: string, otherwise: string) =>
    `Defaults to ${originalProperty(backup, property) || otherwise}.`;
  const options: Field[] = [
    { name: "claim", label: "Claim", flag: "--claim", required: true, placeholder: original ?? "namespace/name" },
    { name: "size", label: "Size", flag: "--size", placeholder: "Size of the backup", parse: parseSize },
    {
      name: "storageClass",
      label: "StorageClass",
      flag: "--storage-class",
      hint: like("storageClassName", "the default or only suitable class of Addax"),
    },
    {
      name: "accessMode",
      label: "Access mode",
      flag: "--access-mode",
      options: ["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany", "ReadOnlyMany"],
      hint: like("accessModes", "ReadWriteOnce"),
    },
    {
      name: "volumeMode",
      label: "Volume mode",
      flag: "--volume-mode",
      options: ["Filesystem", "Block"],
      hint: like("volumeMode", "Filesystem"),
    },
  ];
  const source = ({ latest }: Values) => (latest ? `${owner}/latest` : `${backup.spec.volume}/${nameOf(backup)}`);
  return {
    label: "Restore to a new claim",
    title: `Restore backup ${givenName(backup)} to a new claim`,
    description: "Addax creates a PersistentVolumeClaim with the data of the backup. This needs Kubernetes.",
    fields: [...options, { name: "latest", label: `Restore the newest backup of ${owner} instead`, type: "switch" }],
    command: (values) => addax("backup restore", source(values), ...flagsOf(options, values), "--no-wait"),
    async run(values) {
      const body = { backup: source(values), ...specOf(options, values) };
      const created = await json<{ claim: string; backup: string; waitsForPod: boolean }>(
        "POST",
        "/ui/restore-claim",
        body,
      );
      const when = created.waitsForPod ? "will be restored when a pod uses it," : "is being restored";
      return `Claim ${created.claim} ${when} from backup ${created.backup}.`;
    },
  };
}

export const cancelRestore = (name: string): Action => ({
  label: "Cancel restore",
  title: `Cancel the restore of volume ${name}`,
  description: "The volume returns to its earlier contents.",
  command: () => addax("volume restore", name, "--cancel"),
  run: () => patchSpec("Volume", name, { restore: null }),
});

export function activate(volume: Volume): Action {
  const name = nameOf(volume);
  const fields: Field[] = [
    {
      name: "force",
      label: "Do not read the backup target",
      type: "switch",
      flag: "--force",
      hint: "The volume keeps the last backup that was applied completely.",
      visible: () => !!volume.status?.restore?.restoredBackup,
    },
  ];
  return {
    label: "Activate",
    title: `Activate standby volume ${name}`,
    fields,
    description: "The volume applies the newest backup and becomes a regular volume.",
    command: (values) => addax("volume activate", name, ...flagsOf(fields, values)),
    run: ({ force }) => patchSpec("Volume", name, { standby: force ? "forceActivate" : "activate" }),
  };
}

function deleteStored(kind: "Backup" | "SystemBackup", backup: Backup | SystemBackup): Action {
  const name = nameOf(backup);
  const noun = kind === "Backup" ? "backup" : "system backup";
  const shown = kind === "Backup" ? givenName(backup as Backup) : name;
  return {
    label: "Delete",
    title: `Delete ${noun} ${shown}`,
    confirm: shown,
    description: `The ${noun} is deleted permanently from its target. Data that other backups need is kept.`,
    command: () => addax(`${noun.replace(" ", "-")} rm`, name),
    async run() {
      await requireWritable(backup.spec.backupTarget);
      const { finalizers = [], deletionTimestamp, resourceVersion } = (await get(kind, name)).metadata;
      // The finalizer keeps the object until its data is deleted. An object that is being deleted accepts no new finalizer.
      const metadata =
        deletionTimestamp || finalizers.includes(FINALIZER)
          ? {}
          : { resourceVersion, finalizers: [...finalizers, FINALIZER] };
      await patch(kind, name, { metadata, spec: { deletionPolicy: "Delete" } });
      await ignoring(404, remove(kind, backup));
    },
  };
}

export const deleteBackup = (backup: Backup) => deleteStored("Backup", backup);

export const verifyBackup = (backup: Backup): Action => ({
  label: "Verify",
  title: `Verify backup ${givenName(backup)}`,
  description: "Addax downloads and checks the stored blocks, and repairs bad ones if the volume still has their data.",
  command: () => addax("backup verify", nameOf(backup)),
  async run() {
    const [at, id] = [referenceOf(backup), requestId()];
    const stored = (await list("BackupVolume")).find(
      ({ spec }) => spec.backupTarget === at.backupTarget && spec.volume === at.volume,
    );
    ensure(
      stored,
      `Backup target ${at.backupTarget} does not list volume ${at.volume} yet. Synchronize the target first.`,
    );
    await patchSpec("BackupVolume", nameOf(stored), { verify: { id, backup: at.backup } });
    const result = await waitFor(
      "BackupVolume",
      nameOf(stored),
      (found) => found?.status?.verify?.id === id && found.status.verify.finished && found.status.verify,
      86400,
    );
    ensure(!result.error, `Backup ${nameOf(backup)} could not be verified: ${result.error}`);
    ensure(
      !result.badBlocks && !result.corruptBackups?.length,
      `Backup ${nameOf(backup)} is corrupt. Create a new full backup.`,
    );
    return `The backup is intact. Addax checked ${plural(result.checkedBlocks, "block")} and repaired ${result.repairedBlocks}.`;
  },
});

const URL_FIELD: Field = {
  name: "url",
  label: "URL",
  required: true,
  flag: "--url",
  hint: "s3://BUCKET@REGION/PATH, azblob://CONTAINER@core.windows.net/PATH, nfs://HOST:/EXPORT or vfs:///DIRECTORY",
};
const TARGET_OPTIONS: Field[] = [
  { name: "credentialSecret", label: "Existing Secret", flag: "--secret", advanced: true },
  { name: "readOnly", label: "Read-only", type: "boolean", flag: "--read-only", advanced: true },
  {
    name: "compression",
    label: "Compression",
    flag: "--compression",
    options: ["lz4", "gzip", "none"],
    advanced: true,
  },
  { name: "mibPerSecond", label: "Bandwidth limit in MiB/s", type: "number", flag: "--limit", advanced: true },
];
const POLL_INTERVAL: Field = {
  name: "pollIntervalSeconds",
  label: "Poll interval",
  flag: "--poll-interval",
  placeholder: "Such as 5m",
  parse: parseSeconds,
  advanced: true,
};

const credential = (scheme: string, name: string, type?: "password"): Field => ({
  name,
  label: name,
  type,
  visible: ({ url, credentialSecret }) => url.startsWith(scheme) && !credentialSecret,
});
const CREDENTIALS = [
  credential("s3:", "AWS_ACCESS_KEY_ID"),
  credential("s3:", "AWS_SECRET_ACCESS_KEY", "password"),
  credential("s3:", "AWS_ENDPOINTS"),
  credential("azblob:", "AZBLOB_ACCOUNT_NAME"),
  credential("azblob:", "AZBLOB_ACCOUNT_KEY", "password"),
  credential("azblob:", "AZBLOB_ENDPOINT"),
];
const givenCredentials = (values: Values) =>
  CREDENTIALS.filter(({ name }) => values[name]).map(({ name }) => [name, values[name]]);

export const createTarget: Action = {
  label: "Add target",
  title: "Add a backup target",
  description:
    "The bucket, container, export or directory must exist, and the agent of every node must be able to reach it.",
  fields: [nameField(63, "default"), URL_FIELD, ...CREDENTIALS, ...TARGET_OPTIONS, POLL_INTERVAL],
  command: (values) =>
    addax(
      "backup-target create",
      values.name,
      values.url,
      ...flagsOf([...TARGET_OPTIONS, POLL_INTERVAL], values),
      ...(givenCredentials(values).length ? ["--credentials-from-env"] : []),
    ),
  async run(values) {
    const { name } = values;
    const spec = specOf([URL_FIELD, ...TARGET_OPTIONS, POLL_INTERVAL], values);
    const credentials = givenCredentials(values);
    if (!credentials.length) return create("BackupTarget", name, { spec });
    const secret = `${name}-credentials`;
    ensure(
      !(await find("BackupTarget", name)),
      `Backup target ${name} already exists. Edit it, or choose another name.`,
    );
    const data = Object.fromEntries(credentials.map(([key, value]) => [key, btoa(value)]));
    const stored = await create("Secret", secret, { data }, { labels: { "addax.io/backup-target": name } });
    const target = await create("BackupTarget", name, { spec: { ...spec, credentialSecret: secret } }).catch(
      async (error) => {
        await remove("Secret", stored);
        throw error;
      },
    );
    return patch("Secret", secret, { metadata: ownedBy("BackupTarget", target) });
  },
};

export function targetActions(target: BackupTarget): Actions {
  const name = nameOf(target);
  const fields = [...editing([URL_FIELD, ...TARGET_OPTIONS], target.spec), POLL_INTERVAL].map((field) => ({
    ...field,
    advanced: false,
  }));
  return [
    target.spec.suspend === true && {
      label: "Resume",
      title: `Resume backup target ${name}`,
      description: "Agents connect to the URL of the target with the credentials in its Secret. Check both first.",
      command: () => addax("backup-target resume", name),
      run: () => patchSpec("BackupTarget", name, { suspend: null, sync: requestId() }),
    },
    {
      label: "Synchronize",
      title: `Synchronize backup target ${name}`,
      description: "Addax lists the backups in the target now.",
      command: () => addax("backup-target sync", name),
      run: () => patchSpec("BackupTarget", name, { sync: requestId() }),
    },
    {
      label: "Edit",
      title: `Edit backup target ${name}`,
      description: "Existing backups are not moved if the URL changes.",
      fields,
      command: (values) => addax("backup-target set", name, ...flagsOf(fields, values)),
      run: (values) => patchSpec("BackupTarget", name, { ...specOf(fields, values), sync: requestId() }),
    },
    {
      label: "Remove",
      title: `Remove backup target ${name}`,
      confirm: name,
      description: "The backups stay in the store. A Secret that was created with the target is deleted.",
      command: () => addax("backup-target rm", name),
      async run() {
        const needs = (volume: Volume) =>
          isRestoring(volume) && (volume.spec.restore?.from ?? volume.spec.fromBackup)?.backupTarget === name;
        const users = (await list("Volume")).filter(needs).map(nameOf);
        ensure(
          !users.length,
          `These standby or restoring volumes need backup target ${name}: ${users.join(", ")}. Activate or delete them first.`,
        );
        return remove("BackupTarget", target);
      },
    },
  ];
}

const SYSTEM_OPTIONS: Field[] = [
  TARGET,
  {
    name: "volumeBackups",
    label: "Volume backups",
    flag: "--volume-backups",
    initial: "always",
    options: ["always", "if-not-present", "disabled"],
  },
];

export const createSystemBackup: Action = {
  label: "Create system backup",
  title: "Create a system backup",
  description:
    "Addax backs up all volumes, and then the settings, recurring jobs, PersistentVolumes and PersistentVolumeClaims.",
  fields: [{ ...nameField(63), required: false, placeholder: "Generated" }, ...SYSTEM_OPTIONS],
  command: (values) =>
    addax("system-backup create", ...(values.name ? [values.name] : []), ...flagsOf(SYSTEM_OPTIONS, values)),
  async run(values) {
    await requireWritable(values.backupTarget);
    return create("SystemBackup", values.name || storedName("system"), { spec: specOf(SYSTEM_OPTIONS, values) });
  },
};

export const systemBackupActions = (backup: SystemBackup): Actions => [
  backup.status?.state === "completed" && {
    label: "Restore",
    title: `Restore system backup ${nameOf(backup)}`,
    confirm: nameOf(backup),
    description:
      "Addax creates the stored objects and restores their volumes. Existing volumes are never replaced. " +
      "Backup targets and recurring jobs start suspended.",
    command: () => addax("system-backup restore", nameOf(backup)),
    run: () => create("SystemRestore", storedName("restore"), { spec: { systemBackup: nameOf(backup) } }),
  },
  deleteStored("SystemBackup", backup),
];
