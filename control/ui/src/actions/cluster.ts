// The actions on recurring jobs, images and settings, and the download of a support bundle.
import { request } from "../api/http";
import { create, list, patchSpec, remove } from "../api/objects";
import type { BackingImage, EngineImage, RecurringJob, Setting } from "../api/types";
import { duration, parseSeconds, plural } from "../model/format";
import { isTrue, nameOf } from "../model/objects";
import { DEFINITIONS } from "../model/settings";
import {
  type Action,
  type Actions,
  type Field,
  type Values,
  addax,
  editing,
  ensure,
  flagsOf,
  nameField,
  objectsOf,
  requestId,
  specOf,
} from "./action";
import { TARGET, requireWritable, storedName } from "./backup";

const isBackup = (task: string) => task.endsWith("backup");
const JOB_OPTIONS: Field[] = [
  {
    name: "task",
    label: "Task",
    flag: "--task",
    initial: "snapshot",
    required: true,
    options: ["snapshot", "snapshot-cleanup", "snapshot-delete", "filesystem-trim", "backup", "system-backup"],
  },
  {
    name: "schedule",
    label: "Schedule",
    flag: "--schedule",
    required: true,
    placeholder: "0 3 * * *",
    hint: "Cron format, or @hourly, @daily, @weekly or @monthly.",
  },
  {
    name: "groups",
    label: "Groups",
    type: "list",
    flag: "--group",
    hint: "The group default contains all volumes without an assigned job or group. Its backup jobs also cover those without another backup job.",
  },
  { name: "retain", label: "Number to keep", type: "number", flag: "--retain", placeholder: "0 (unlimited)" },
  { ...TARGET, visible: ({ task }) => isBackup(task) },
  { name: "timeZone", label: "Time zone", flag: "--time-zone", placeholder: "UTC", advanced: true },
  {
    name: "retainSeconds",
    label: "Maximum age",
    flag: "--retain-age",
    placeholder: "Such as 30d",
    parse: parseSeconds,
    advanced: true,
  },
  {
    name: "concurrency",
    label: "Concurrency",
    type: "number",
    flag: "--concurrency",
    placeholder: "5",
    advanced: true,
  },
  {
    name: "fullBackupInterval",
    label: "Full backup every Nth run",
    type: "number",
    flag: "--full-backup-interval",
    advanced: true,
    visible: ({ task }) => task === "backup",
  },
  {
    name: "freeze",
    label: "Freeze file systems",
    type: "boolean",
    flag: "--freeze",
    advanced: true,
    visible: ({ task }) => task === "snapshot" || isBackup(task),
  },
];

export const createJob: Action = {
  label: "Create job",
  title: "Create a recurring job",
  fields: [nameField(63), ...JOB_OPTIONS],
  description: "The job runs on the volumes of its groups, and on the volumes to which it is assigned.",
  command: (values) => addax("recurring-job create", values.name, ...flagsOf(JOB_OPTIONS, values)),
  async run(values) {
    if (isBackup(values.task)) await requireWritable(values.backupTarget);
    return create("RecurringJob", values.name, { spec: { task: values.task, ...specOf(JOB_OPTIONS, values) } });
  },
};

/** The values that emptied fields stand for. */
const UNSET: Values = { retain: "0", retainSeconds: "0s", fullBackupInterval: "0", timeZone: "UTC", concurrency: "5" };

/** Warns that a change ends the backups of a job's volumes. */
const endedBackups = ({ spec, status }: RecurringJob) =>
  isBackup(spec.task) && !spec.suspend && status?.volumes
    ? `The job will no longer back up its ${plural(status.volumes, "volume")}.`
    : "";

function editJob(job: RecurringJob): Action {
  const name = nameOf(job);
  const { spec } = job;
  const options = JOB_OPTIONS.filter(
    (field) => field.name !== "task" && (field.visible?.({ task: spec.task }) ?? true),
  );
  const fields = editing(
    options.map((field): Field => ({
      ...field,
      ...(field.name === "groups" && { type: "tags", flag: "--groups" }),
      advanced: false,
      visible: undefined,
    })),
    {
      ...spec,
      retainSeconds: spec.retainSeconds ? duration(spec.retainSeconds) : "",
      backupTarget: spec.backupTarget || TARGET.initial,
    },
  );
  const filled = (values: Values): Values =>
    Object.fromEntries(fields.map(({ name, initial }) => [name, values[name] || (initial && UNSET[name]) || ""]));
  return {
    label: "Edit",
    title: `Edit job ${name}`,
    description: `The task remains ${spec.task}. If you lower a retention limit, the next run deletes what exceeds it.`,
    fields,
    warning: (values) =>
      isBackup(spec.task) && "groups" in specOf(fields.filter((field) => field.name === "groups"), values)
        ? "The job will no longer back up the volumes of a group that you remove."
        : "",
    command: (values) => addax("recurring-job set", name, ...flagsOf(fields, filled(values))),
    async run(values) {
      const changes = specOf(fields, filled(values));
      if (changes.backupTarget) await requireWritable(values.backupTarget);
      return patchSpec("RecurringJob", name, changes);
    },
  };
}

export function jobActions(job: RecurringJob): Actions {
  const name = nameOf(job);
  const change = (label: string, subcommand: string, description: string, spec: () => object): Action => ({
    label,
    title: `${label}: job ${name}`,
    description,
    command: () => addax(`recurring-job ${subcommand}`, name),
    run: () => patchSpec("RecurringJob", name, spec()),
  });
  return [
    editJob(job),
    change("Run now", "run-now", "The job runs once, outside its schedule.", () => ({ runNow: requestId() })),
    job.spec.suspend
      ? change("Resume", "resume", "Skipped runs are not made up.", () => ({ suspend: false }))
      : {
          ...change("Suspend", "suspend", "Scheduled runs are skipped until you resume the job.", () => ({
            suspend: true,
          })),
          warning: () => endedBackups(job),
        },
    {
      label: "Delete",
      title: `Delete job ${name}`,
      confirm: name,
      description: "The snapshots and backups of the job are kept.",
      warning: () => endedBackups(job),
      command: () => addax("recurring-job delete", name),
      run: () => remove("RecurringJob", job),
    },
  ];
}

const COPY_OPTIONS: Field[] = [
  { name: "minNumberOfCopies", label: "Minimum copies", type: "number", flag: "--copies", placeholder: "2" },
  { name: "nodeSelector", label: "Node tags", type: "tags", flag: "--node-selector", advanced: true },
  { name: "diskSelector", label: "Disk tags", type: "tags", flag: "--disk-selector", advanced: true },
];
const IMAGE_OPTIONS: Field[] = [
  {
    name: "source.url",
    label: "URL",
    flag: "--url",
    required: true,
    hint: "HTTP or HTTPS URL of a raw or qcow2 file.",
    visible: ({ from }) => from === "URL",
  },
  {
    name: "checksum",
    label: "SHA-256 or SHA-512 checksum",
    flag: "--checksum",
    parse: (text) => text.toLowerCase(),
    visible: ({ from }) => from === "URL",
  },
  {
    name: "sectorSize",
    label: "Sector size",
    flag: "--sector-size",
    options: ["512", "4096"],
    parse: Number,
    advanced: true,
    visible: ({ from }) => from === "URL",
  },
  {
    name: "source.volume",
    label: "Volume",
    flag: "--from-volume",
    required: true,
    source: objectsOf("Volume"),
    visible: ({ from }) => from === "volume",
  },
  {
    name: "source.snapshot",
    label: "Snapshot",
    flag: "--from-snapshot",
    required: true,
    source: objectsOf("Snapshot", (snapshot) => !!snapshot.status?.ready),
    visible: ({ from }) => from === "snapshot",
  },
  ...COPY_OPTIONS,
];

export const createImage: Action = {
  label: "Create image",
  title: "Create a backing image",
  description: "Volumes can start as thin clones of the image.",
  fields: [
    nameField(40),
    { name: "from", label: "Source", required: true, initial: "URL", options: ["URL", "volume", "snapshot"] },
    ...IMAGE_OPTIONS,
  ],
  command: (values) => addax("backing-image create", values.name, ...flagsOf(IMAGE_OPTIONS, values)),
  run: (values) => create("BackingImage", values.name, { spec: specOf(IMAGE_OPTIONS, values) }),
};

export const uploadImage: Action = {
  label: "Upload image",
  title: "Upload a backing image",
  description: "The command sends the file directly to the agent of a node.",
  fields: [nameField(40), { name: "file", label: "File", required: true }],
  command: ({ name, file }) => addax("backing-image create", name, "--file", file),
};

export function imageActions(image: BackingImage): Actions {
  const name = nameOf(image);
  const fields = editing(COPY_OPTIONS, image.spec);
  return [
    {
      label: "Edit",
      title: `Edit backing image ${name}`,
      description: "These options control the copies that no replica needs.",
      fields,
      command: (values) => addax("backing-image set", name, ...flagsOf(fields, values)),
      run: (values) => patchSpec("BackingImage", name, specOf(fields, values)),
    },
    {
      label: "Back up",
      title: `Back up backing image ${name}`,
      description: "Nothing is uploaded if the target already has the image.",
      fields: [TARGET],
      command: (values) => addax("backup image create", name, ...flagsOf([TARGET], values)),
      async run({ backupTarget }) {
        await requireWritable(backupTarget);
        await create("BackupBackingImage", storedName(name), { spec: { backingImage: name, backupTarget } });
        return "The backup was requested. `addax backup image ls` shows its state.";
      },
    },
    {
      label: "Delete",
      title: `Delete backing image ${name}`,
      confirm: name,
      description: "All copies of the image are deleted permanently.",
      command: () => addax("backing-image delete", name),
      async run() {
        // A deletion cannot be withdrawn, so it is not requested while it would be blocked.
        const users = (await list("Volume")).filter((volume) => volume.spec.backingImage === name).map(nameOf);
        ensure(
          !users.length,
          `Backing image ${name} is in use. Delete these volumes first: ${users.slice(0, 20).join(", ")}.`,
        );
        return remove("BackingImage", image);
      },
    },
  ];
}

export const addEngineImage: Action = {
  label: "Add engine image",
  title: "Add an engine image",
  description: "The command computes the digest of the executable, and deploys it to every node.",
  fields: [nameField(63), { name: "binary", label: "Path on the nodes", required: true }],
  command: ({ name, binary }) => addax("engine-image add", name, "--binary", binary),
};

export function engineImageActions(image: EngineImage): Actions {
  const name = nameOf(image);
  return [
    {
      label: "Roll out",
      title: `Roll out engine image ${name}`,
      description: "The nodes switch to the image one at a time. Hosts see short I/O pauses, but no errors.",
      command: () => addax("engine-image use", name),
      run: () => patchSpec("Setting", "default-engine-image", { value: name }),
    },
    !isTrue(image.status, "InUse") && {
      label: "Remove",
      title: `Remove engine image ${name}`,
      confirm: name,
      description: "Every node deletes its copy of the executable.",
      command: () => addax("engine-image remove", name),
      run: () => remove("EngineImage", image),
    },
  ];
}

export function settingActions(setting: Setting): Actions {
  const name = nameOf(setting);
  const { description = "", allowed, options, initial } = DEFINITIONS.get(name) ?? {};
  return [
    {
      label: "Edit",
      title: `Edit setting ${name}`,
      description,
      fields: [
        {
          name: "value",
          label: "Value",
          required: true,
          initial: setting.status?.value,
          options,
          hint: allowed && `The value must be ${allowed}.`,
        },
      ],
      command: ({ value }) => addax("setting set", name, value),
      run: ({ value }) => patchSpec("Setting", name, { value }),
    },
    !!setting.spec.value && {
      label: "Reset",
      title: `Reset setting ${name}`,
      description: initial ? `The default value is ${initial}.` : "The default value applies again.",
      command: () => addax("setting unset", name),
      run: () => patchSpec("Setting", name, { value: "" }),
    },
  ];
}

export const downloadSupportBundle: Action = {
  label: "Download support bundle",
  title: "Download a support bundle",
  description:
    "The archive contains objects, events, logs and data-plane state, but no Secrets. Collecting it can take a minute.",
  command: () => addax("support-bundle"),
  async run() {
    const href = URL.createObjectURL(await (await request("POST", "/ui/support-bundle")).blob());
    const download = `addax-support-${new Date().toISOString().replace(/[-:]|\.\d+/g, "")}.tar.gz`;
    Object.assign(document.createElement("a"), { href, download }).click();
    // The browser reads the URL asynchronously.
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
    return "The support bundle is ready.";
  },
};
