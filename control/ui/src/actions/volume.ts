// The actions that create, change and delete volumes and their snapshots.
import { messageOf } from "../api/http";
import { create, find, get, ignoring, patch, patchSpec, remove } from "../api/objects";
import { waitFor } from "../api/store";
import type { Backup, Snapshot, Volume } from "../api/types";
import { MIB, bytes, parseList, parseSize } from "../model/format";
import { givenName } from "../model/names";
import { condition, isTrue, nameOf } from "../model/objects";
import { GROUP_LABEL, JOB_LABEL, isAttached, isBeingErased, isRestoring, isStandby, sizeOf } from "../model/volume";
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
import { attach, detach, move, ticketsOf } from "./attachment";
import { activate, backUp, cancelRestore, restorable, restoreInPlace } from "./backup";
import { createInVolume } from "./scoped";

const REPLICAS: Field = { name: "numberOfReplicas", label: "Replicas", type: "number", flag: "--replicas" };
const SIZE: Field = { name: "size", label: "Size", flag: "--size", placeholder: "10GiB", parse: parseSize };
const FULL: Field = {
  name: "full",
  label: "Full clone",
  type: "switch",
  flag: "--full",
  hint: "A full clone can be placed on any disks, and does not depend on its source.",
};
const advanced = (fields: Field[]) => fields.map((field) => ({ ...field, advanced: true }));
const limit = (name: string, label: string, flag: string): Field => ({
  name: `qos.${name}`,
  label,
  flag,
  type: "number",
  placeholder: "0 (unlimited)",
});

/** Options that can be set at creation and changed later. */
const OPTIONS: Field[] = advanced([
  {
    name: "frontend",
    label: "Frontend",
    flag: "--frontend",
    options: ["nvmf", "rdma", "nbd", "ublk", "none"],
  },
  { name: "checksums", label: "Checksums", type: "boolean", flag: "--checksums" },
  { name: "reactors", label: "Reactors", type: "number", flag: "--reactors" },
  { name: "isolation", label: "Engine isolation", flag: "--isolation", options: ["node", "volume"] },
  {
    name: "dataLocality",
    label: "Data locality",
    flag: "--data-locality",
    options: ["disabled", "best-effort", "strict-local"],
  },
  {
    name: "replicaAutoBalance",
    label: "Auto-balance",
    flag: "--auto-balance",
    options: ["disabled", "least-effort", "best-effort"],
  },
  { name: "replicaSoftAntiAffinity", label: "Share nodes", type: "boolean", flag: "--share-nodes" },
  { name: "replicaZoneSoftAntiAffinity", label: "Share zones", type: "boolean", flag: "--share-zones" },
  { name: "replicaDiskSoftAntiAffinity", label: "Share disks", type: "boolean", flag: "--share-disks" },
  { name: "offlineReplicaRebuilding", label: "Offline rebuilding", type: "boolean", flag: "--offline-rebuild" },
  { name: "zone", label: "Zone", flag: "--zone" },
  { name: "nodeSelector", label: "Node tags", type: "tags", flag: "--node-selector" },
  { name: "diskSelector", label: "Disk tags", type: "tags", flag: "--disk-selector" },
  limit("iops", "IOPS limit", "--iops"),
  limit("mibPerSecond", "MiB/s limit", "--mib-per-second"),
  limit("readIops", "Read IOPS limit", "--read-iops"),
  limit("readMibPerSecond", "Read MiB/s limit", "--read-mib-per-second"),
  limit("writeIops", "Write IOPS limit", "--write-iops"),
  limit("writeMibPerSecond", "Write MiB/s limit", "--write-mib-per-second"),
]);

const IMMUTABLE_OPTIONS: Field[] = advanced([
  { name: "minInSync", label: "Minimum in sync", type: "number", flag: "--min-in-sync", placeholder: "1" },
  { name: "writeThrough", label: "Write-through", type: "switch", flag: "--write-through" },
]);

/** The fields of a spec that the origin of a new volume determines. `size` is both the default and the minimum. */
type Origin = (values: Values) => Promise<{ size?: number } & Record<string, unknown>>;

/** The UI does not run the scheduler's capacity check, so its equivalent is `--no-wait`: the volume waits for free space. */
function creation(
  text: Pick<Action, "label" | "title" | "description">,
  own: Field[],
  args: string[],
  origin: Origin,
  size = SIZE,
): Action {
  const common = [
    size,
    { ...REPLICAS, hint: "Defaults to the setting default-replica-count." },
    ...OPTIONS,
    ...IMMUTABLE_OPTIONS,
  ];
  return {
    ...text,
    fields: [nameField(52), ...common, ...own],
    command: (values) =>
      addax("volume create", values.name, ...args, ...flagsOf([...common, ...own], values), "--no-wait"),
    async run(values) {
      const base = await origin(values);
      const spec = { ...base, ...specOf(common, values) };
      ensure(spec.size, "The volume needs a size. Enter one, such as 10GiB.");
      ensure(spec.size >= (base.size ?? 0), `The size must be at least ${bytes(base.size)}, the size of the source.`);
      const replicas = values.numberOfReplicas || (await find("Setting", "default-replica-count"))?.status?.value || 3;
      return create("Volume", values.name, { spec: { ...spec, numberOfReplicas: Number(replicas) } });
    },
  };
}

export const createVolume = creation(
  {
    label: "Create volume",
    title: "Create a volume",
    description: "The volume is thin: it occupies space only as it is written.",
  },
  advanced([
    {
      name: "image",
      label: "Backing image",
      flag: "--backing-image",
      source: objectsOf("BackingImage", (image) => image.status?.state === "ready"),
    },
    {
      name: "sectorSize",
      label: "Sector size",
      flag: "--sector-size",
      options: ["512", "4096"],
      hint: "Defaults to that of the backing image, or else to 4096.",
    },
  ]),
  [],
  async ({ image, sectorSize }) => {
    const found = image ? await get("BackingImage", image) : undefined;
    const required = found?.spec.sectorSize;
    ensure(
      !required || !sectorSize || Number(sectorSize) === required,
      `The sector size must be ${required}, as it is for backing image ${image}.`,
    );
    return {
      backingImage: image || undefined,
      size: found?.status?.size,
      sectorSize: Number(sectorSize) || undefined,
    };
  },
);

const sizeOfSource = { ...SIZE, placeholder: "Size of the source" };

export const restoreToNewVolume = (backup: Backup) =>
  creation(
    {
      label: "Restore to a new volume",
      title: `Restore backup ${givenName(backup)}`,
      description: "The new volume can be attached when the restore is complete.",
    },
    [
      {
        name: "standby",
        label: "Standby volume",
        type: "switch",
        flag: "--standby",
        hint: "A standby volume applies each new backup until you activate it.",
      },
    ],
    ["--from-backup", nameOf(backup)],
    async ({ standby }) => ({ ...(await restorable(nameOf(backup))), standby: standby ? "follow" : undefined }),
    sizeOfSource,
  );

const cloneSnapshot = (volume: Volume, snapshot: Snapshot) =>
  creation(
    {
      label: "Clone to a new volume",
      title: `Clone snapshot ${givenName(snapshot)}`,
      description: "A linked clone shares unchanged data with the snapshot.",
    },
    [FULL],
    ["--from-snapshot", nameOf(snapshot)],
    async ({ full }) => ({
      size: snapshot.status?.size,
      sectorSize: volume.spec.sectorSize,
      source: { snapshot: nameOf(snapshot), full: !!full },
    }),
    sizeOfSource,
  );

/** Creates a snapshot and waits until it is ready. A snapshot for which a disk lacks space is withdrawn. */
async function snapshotOf(volume: string, description: string, name = `${volume}-s-${randomHex(4)}`) {
  ensure(!isBeingErased(await get("Volume", volume)), `Volume ${volume} is being deleted.`);
  const labels = { "addax.io/volume": volume };
  const created = await createInVolume("Snapshot", name, { volume, description }, { labels });
  const snapshot = await waitFor(
    "Snapshot",
    nameOf(created),
    (found) => (found?.status?.ready || condition(found?.status, "Ready")?.reason === "NoSpace") && found,
  );
  if (snapshot.status?.ready) return snapshot;
  await remove("Snapshot", snapshot);
  throw new Error(`Snapshot ${name} was not taken: ${condition(snapshot.status, "Ready")?.message}`);
}

export function takeSnapshot(volume: Volume, isNamed = true): Action {
  const fields: Field[] = [
    { ...nameField(63), required: false, flag: "--name", placeholder: "Generated", visible: () => isNamed },
    { name: "description", label: "Description", flag: "--description" },
  ];
  return {
    label: "Take snapshot",
    title: `Take a snapshot of volume ${nameOf(volume)}`,
    fields,
    description: "The snapshot is crash-consistent, and is stored on every in-sync replica.",
    command: (values) => addax("snapshot create", nameOf(volume), ...flagsOf(fields, values)),
    run: ({ name, description }) => snapshotOf(nameOf(volume), description, name || undefined),
  };
}

function clone(volume: Volume): Action {
  const { numberOfReplicas, minInSync, checksums, writeThrough, sectorSize } = volume.spec;
  const options = [{ ...REPLICAS, initial: String(numberOfReplicas), required: true }, FULL];
  return {
    label: "Clone",
    title: `Clone volume ${nameOf(volume)}`,
    fields: [nameField(52), ...options],
    description: "Addax takes a snapshot and creates the new volume from it.",
    command: (values) => addax("volume clone", nameOf(volume), values.name, ...flagsOf(options, values)),
    async run({ name, full, ...values }) {
      ensure(!(await find("Volume", name)), `Volume ${name} already exists. Choose another name.`);
      const snapshot = await snapshotOf(nameOf(volume), `for volume ${name}`);
      const replicas = Number(values.numberOfReplicas);
      const spec = {
        size: snapshot.status?.size,
        source: { snapshot: nameOf(snapshot), full: !!full },
        numberOfReplicas: replicas,
        minInSync: Math.min(minInSync, replicas),
        checksums,
        writeThrough,
        sectorSize,
      };
      try {
        await create("Volume", name, { spec });
        if (!full) return;
        await waitFor("Volume", name, (found) => found?.status?.config && found.status.state !== "creating");
        await remove("Snapshot", snapshot);
      } catch (error) {
        throw new Error(`${messageOf(error)}\nSnapshot ${nameOf(snapshot)} was kept. Delete it if you do not need it.`);
      }
    },
  };
}

function edit(volume: Volume): Action {
  const fields = editing([REPLICAS, ...OPTIONS.map((field) => ({ ...field, advanced: false }))], volume.spec);
  return {
    label: "Edit",
    title: `Edit volume ${nameOf(volume)}`,
    fields,
    description: "Changes of the frontend, the reactors and the isolation take effect at the next attachment.",
    command: (values) => addax("volume set", nameOf(volume), ...flagsOf(fields, values)),
    run: (values) => patchSpec("Volume", nameOf(volume), specOf(fields, values)),
  };
}

function expand(volume: Volume): Action {
  const name = nameOf(volume);
  return {
    label: "Expand",
    title: `Expand volume ${name}`,
    fields: [{ ...SIZE, label: "New size", required: true }],
    description: `The volume has ${bytes(sizeOf(volume))} and cannot shrink. Afterwards, expand its file system with the file system's own tools.`,
    command: ({ size }) => addax("volume expand", name, size),
    async run(values) {
      const [size, found] = [parseSize(values.size), await get("Volume", name)];
      ensure(!isBeingErased(found) && found.status?.config, `Volume ${name} is being created or deleted.`);
      // The current size cancels a pending expansion.
      ensure(size >= sizeOf(found), `Volume ${name} has ${bytes(sizeOf(found))}. Enter a larger size.`);
      return patchSpec("Volume", name, { size });
    },
  };
}

function verify(volume: Volume): Action {
  const fields: Field[] = [
    { name: "rate", label: "Rate limit in MiB/s", type: "number", flag: "--mib-per-second", placeholder: "Adaptive" },
  ];
  return {
    label: "Verify",
    title: `Verify volume ${nameOf(volume)}`,
    fields,
    description: "Addax checks all replicas and snapshots, and repairs corrupted data. The volume can stay in use.",
    command: (values) => addax("volume verify", nameOf(volume), ...flagsOf(fields, values)),
    run: ({ rate }) =>
      patchSpec("Volume", nameOf(volume), { verify: { id: requestId(), bytesPerSecond: Number(rate) * MIB } }),
  };
}

const trim = (name: string): Action => ({
  label: "Trim",
  title: `Trim volume ${name}`,
  description:
    "The file systems release unused space. They must be mounted on the node to which the volume is attached.",
  command: () => addax("volume trim", name),
  async run() {
    const id = requestId();
    await patchSpec("Volume", name, { trim: id });
    const result = await waitFor("Volume", name, (found) => found?.status?.trim?.id === id && found.status.trim, 1800);
    ensure(!result.error && !result.skipped, `Volume ${name} was not trimmed: ${result.error || result.skipped}`);
    return `The file systems released ${bytes(result.bytes)}.`;
  },
});

const flatten = (name: string, cancel: boolean): Action => ({
  label: cancel ? "Stop flattening" : "Flatten",
  title: `${cancel ? "Stop flattening" : "Flatten"} volume ${name}`,
  description:
    "Flattening copies the data that a linked clone shares with its source snapshot, which can then be deleted.",
  command: () => addax("volume flatten", name, ...(cancel ? ["--cancel"] : [])),
  run: () => patchSpec("Volume", name, { flatten: !cancel }),
});

export function assignJobs(volume: Volume, assign = true): Action {
  const fields: Field[] = [
    { name: "job", label: "Job", flag: "--job", source: objectsOf("RecurringJob") },
    { name: "groups", label: "Groups", flag: "--group", type: "list" },
  ];
  const label = assign ? "Assign jobs" : "Unassign jobs";
  return {
    label,
    title: `${label}: volume ${nameOf(volume)}`,
    fields,
    description:
      "A volume belongs to the group `default` while it has no assigned job or group. " +
      "It keeps the backup jobs of that group unless another backup job is assigned.",
    command: (values) =>
      addax(`recurring-job ${assign ? "assign" : "unassign"}`, nameOf(volume), ...flagsOf(fields, values)),
    async run({ job, groups }) {
      const keys = [
        ...parseList(job).map((name) => JOB_LABEL + name),
        ...parseList(groups).map((name) => GROUP_LABEL + name),
      ];
      ensure(keys.length, "Choose a job, or enter a group.");
      return patch("Volume", nameOf(volume), {
        metadata: { labels: Object.fromEntries(keys.map((key) => [key, assign ? "enabled" : null])) },
      });
    },
  };
}

export function deleteVolume(volume: Volume): Action {
  const name = nameOf(volume);
  const fields: Field[] = [{ name: "erase", label: "Erase the data permanently", type: "switch", flag: "--erase" }];
  return {
    label: "Delete",
    title: `Delete volume ${name}`,
    confirm: name,
    fields,
    description:
      "The volume and its snapshots move to the trash, unless its retention is zero. The generated host keys are deleted. Backups are kept.",
    command: (values) => addax("volume rm", name, ...flagsOf(fields, values)),
    async run({ erase }) {
      const holder = (await ticketsOf(name)).find(([, { type }]) => type !== "maintenance" && type !== "restore");
      ensure(!holder, `Volume ${name} is attached to ${holder?.[1].nodeID}. Detach it first.`);
      const retain = (trashRetentionSeconds: number | null) =>
        patch("Volume", name, { metadata: { uid: volume.metadata.uid }, spec: { trashRetentionSeconds } });
      if (erase) await retain(0);
      const deleted = await remove("Volume", volume).catch(async (error) => {
        // The volume stays, so the trash must still protect it.
        if (erase) await retain(volume.spec.trashRetentionSeconds ?? null);
        throw error;
      });
      const { uid, deletionTimestamp } = deleted.metadata ?? {};
      if (!deletionTimestamp) return;
      // Without the confirmation, the deletion of a volume that was in use stays pending.
      const annotations = { "addax.io/confirm-deletion": `${uid}/${deletionTimestamp}` };
      await ignoring(404, patch("Volume", name, { metadata: { uid, annotations } }));
    },
  };
}

const keep = (name: string): Action => ({
  label: "Keep",
  title: `Keep volume ${name}`,
  description: "The pending deletion is cancelled. The volume must be detached first.",
  command: () => addax("volume keep", name),
});

const forceOpen = (name: string): Action => ({
  label: "Force open",
  title: `Force volume ${name} open`,
  description: "The volume continues from an out-of-sync replica, and the writes that this replica missed are lost.",
  fields: [{ name: "replica", label: "Replica", required: true }],
  command: ({ replica }) => addax("volume force-open", name, "--replica", replica),
});

export function volumeActions(volume: Volume): Actions {
  const { spec, status } = volume;
  const name = nameOf(volume);
  if (isRestoring(volume)) {
    const hasEarlierContents = !spec.fromBackup || !!status?.restore?.initialized;
    return [
      isStandby(volume) && activate(volume),
      hasEarlierContents && cancelRestore(name),
      edit(volume),
      deleteVolume(volume),
    ];
  }
  const attached = isAttached(volume);
  return [
    attached ? detach(volume) : attach(volume),
    takeSnapshot(volume),
    backUp(volume),
    expand(volume),
    edit(volume),
    attached && {
      ...attach(volume),
      label: "Change hosts",
      title: `Change the hosts of volume ${name}`,
      confirm: name,
    },
    attached && move(volume),
    clone(volume),
    verify(volume),
    attached && trim(name),
    !attached && restoreInPlace(volume),
    spec.source && !spec.source.full && !isTrue(status, "Flattened") && flatten(name, !!spec.flatten),
    assignJobs(volume),
    assignJobs(volume, false),
    status?.robustness === "faulted" && forceOpen(name),
    !!volume.metadata.deletionTimestamp && !isBeingErased(volume) && keep(name),
    deleteVolume(volume),
  ];
}

const REVERT_SECONDS = 200;

const revert = (volume: string, snapshot: string, shown: string): Action => ({
  label: "Revert",
  title: `Revert volume ${volume} to snapshot ${shown}`,
  confirm: volume,
  description:
    "Later writes are lost unless another snapshot contains them. The volume must be detached, or attached without hosts.",
  command: () => addax("snapshot revert", volume, snapshot),
  async run() {
    const other = (await get("Volume", volume)).status?.revert;
    ensure(
      other?.phase !== "reverting",
      `Volume ${volume} is already being reverted to snapshot ${other?.snapshot}. Wait until that ends.`,
    );
    const id = requestId();
    await patchSpec("Volume", volume, { revert: { id, snapshot, notAfter: inSeconds(REVERT_SECONDS) } });
    const ended = (found?: Volume) =>
      found?.status?.revert?.id === id && found.status.revert.phase !== "reverting" && found.status.revert;
    const { phase, message } = await waitFor("Volume", volume, ended, REVERT_SECONDS);
    ensure(phase === "reverted", `Volume ${volume} was not reverted, and is unchanged: ${message}`);
    return `Volume ${volume} was reverted to snapshot ${shown}.`;
  },
});

export function snapshotActions(volume: Volume, snapshot: Snapshot): Actions {
  const name = nameOf(snapshot);
  const whenReady = [
    revert(nameOf(volume), name, givenName(snapshot)),
    cloneSnapshot(volume, snapshot),
    backUp(volume, name),
  ];
  return [
    ...(snapshot.status?.ready ? whenReady : []),
    {
      label: "Delete",
      title: `Delete snapshot ${givenName(snapshot)}`,
      confirm: givenName(snapshot),
      description: "The snapshot is deleted from all replicas. Data that later snapshots or the volume need is kept.",
      command: () => addax("snapshot delete", name),
      run: () => remove("Snapshot", snapshot),
    },
  ];
}
