// The actions on nodes, disks and orphans. Operations that must first work out which data they would lose only show their command.
import { get, ignoring, patch, patchSpec } from "../api/objects";
import { waitFor } from "../api/store";
import type { Node, Orphan } from "../api/types";
import { parseSize, plural } from "../model/format";
import { type Disk, condition, disksOf, nameOf, replicaCount } from "../model/objects";
import { type Action, type Actions, type Field, addax, editing, ensure, flagsOf, nameField, specOf } from "./action";

const EVICT = { allowScheduling: false, evictionRequested: true };

/** Patches the spec of a disk, provided that `check` accepts the disk as it is in the same version of the Node. */
async function patchDisk(node: string, name: string, spec: object | null, check: (disk?: Disk) => void) {
  for (let attempt = 1; ; attempt++) {
    const found = await get("Node", node);
    check(disksOf(found).find((disk) => disk.name === name));
    const body = { metadata: { resourceVersion: found.metadata.resourceVersion }, spec: { disks: { [name]: spec } } };
    // The node's status changes often, so a conflict is retried.
    const patched = await (attempt < 5 ? ignoring(409, patch("Node", node, body)) : patch("Node", node, body));
    if (patched) return patched;
  }
}

function addDisk(node: string): Action {
  const options: Field[] = [
    {
      name: "size",
      label: "File size",
      flag: "--size",
      placeholder: "100GiB",
      parse: parseSize,
      visible: ({ type }) => type === "file",
    },
    { name: "tags", label: "Tags", type: "list", flag: "--tag" },
  ];
  return {
    label: "Add disk",
    title: `Add a disk to node ${node}`,
    description: "The node formats the device only if it is empty. To keep existing data, use `addax disk import`.",
    fields: [
      nameField(63),
      { name: "type", label: "Type", required: true, initial: "block", options: ["block", "file", "pci"] },
      {
        name: "path",
        label: "Path",
        required: true,
        hint: "Absolute path, preferably under /dev/disk/by-id, or a PCI address such as 0000:5e:00.0.",
      },
      ...options,
    ],
    command: (values) =>
      addax("disk create", node, values.name, `--${values.type}`, values.path, ...flagsOf(options, values)),
    async run(values) {
      const { name, type, path } = values;
      ensure(
        /^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$/.test(name),
        `"${name}" is not a valid disk name. Use lower-case letters, digits and hyphens.`,
      );
      ensure(type === "pci" || path.startsWith("/"), `"${path}" is a relative path. Enter an absolute path.`);
      return patchDisk(node, name, { type, path, create: true, ...specOf(options, values) }, (disk) =>
        ensure(!disk, `Node ${node} already has a disk ${name}. Choose another name.`),
      );
    },
  };
}

export function nodeActions(node: Node): Actions {
  const name = nameOf(node);
  const fields = editing(
    [
      {
        name: "zone",
        label: "Zone",
        flag: "--zone",
        hint: "Failure domain of the node, such as a rack or an availability zone.",
      },
      { name: "tags", label: "Tags", type: "tags", flag: "--tags" },
      {
        name: "allowScheduling",
        label: "Allow scheduling",
        type: "boolean",
        flag: "--allow-scheduling",
        hint: "Allowing scheduling also cancels an eviction.",
      },
    ],
    node.spec,
  );
  return [
    {
      label: "Edit",
      title: `Edit node ${name}`,
      description: "The changes apply to the placement of new replicas.",
      fields,
      command: (values) => addax("node set", name, ...flagsOf(fields, values)),
      run(values) {
        const spec = specOf(fields, values);
        return patchSpec("Node", name, { ...spec, evictionRequested: spec.allowScheduling ? false : undefined });
      },
    },
    addDisk(name),
    {
      label: "Evict",
      title: `Evict node ${name}`,
      description:
        "All replicas move to other nodes without reducing redundancy. Attached volumes stay attached until you move them.",
      command: () => addax("node evict", name),
      run: () => patchSpec("Node", name, EVICT),
    },
    {
      label: "Remove",
      title: `Remove node ${name}`,
      description:
        "The command removes a permanently lost node. It lists the data that would be lost, and asks for confirmation.",
      command: () => addax("node rm", name),
    },
  ];
}

export function diskActions({ node, name, spec }: Disk): Actions {
  if (!spec) return [];
  const disk = `${node}/${name}`;
  const isDeclared = (found?: Disk) => ensure(found?.spec, `Disk ${disk} does not exist, or is being removed.`);
  const change = (label: string, description: string, fields: object): Action => ({
    label,
    title: `${label} disk ${disk}`,
    description,
    command: () => addax(`disk ${label.toLowerCase()}`, node, name),
    run: () => patchDisk(node, name, fields, isDeclared),
  });
  const isEmpty = (found?: Disk) => {
    isDeclared(found);
    ensure(
      !replicaCount(found!),
      `Disk ${disk} still has ${plural(replicaCount(found!), "replica")}. Evict it first. If the disk is lost, run \`addax disk remove ${node} ${name} --force\`.`,
    );
  };
  const tags = editing([{ name: "tags", label: "Tags", type: "tags", flag: "--tags" }], spec);
  return [
    {
      label: "Edit",
      title: `Edit disk ${disk}`,
      description: "The tags apply to the placement of new replicas.",
      fields: tags,
      command: (values) => addax("disk set", node, name, ...flagsOf(tags, values)),
      run: (values) => patchDisk(node, name, specOf(tags, values), isDeclared),
    },
    spec.allowScheduling
      ? change("Disable", "No new replicas are scheduled on the disk. Existing replicas stay on it.", {
          allowScheduling: false,
        })
      : change("Enable", "New replicas can be scheduled on the disk, and its eviction is cancelled.", {
          allowScheduling: true,
          evictionRequested: null,
        }),
    !spec.evictionRequested && change("Evict", "All replicas move to other disks without reducing redundancy.", EVICT),
    {
      label: "Remove",
      title: `Remove disk ${disk}`,
      confirm: name,
      description: "The disk must have no replicas. Other data on it is preserved.",
      command: () => addax("disk remove", node, name),
      async run() {
        // Scheduling is disabled first, so that no replica is placed between the check and the removal.
        await patchDisk(node, name, { allowScheduling: false }, isEmpty);
        return patchDisk(node, name, null, isEmpty);
      },
    },
  ];
}

export function orphanActions(orphan: Orphan): Actions {
  const name = nameOf(orphan);
  return [
    {
      label: "Adopt",
      title: `Adopt volume ${orphan.spec.volumeName}`,
      description: "The command recreates the volume from the replicas on its disks. It never deletes data.",
      command: () => addax("volume adopt", orphan.spec.volumeName),
    },
    {
      label: "Delete",
      title: `Delete orphan ${name}`,
      confirm: name,
      description: "The data of the orphan is deleted permanently.",
      command: () => addax("orphan delete", name),
      async run() {
        await patchSpec("Orphan", name, { deleteData: true });
        const { kept } = await waitFor("Orphan", name, (found) => !found?.spec.deleteData && { kept: found });
        ensure(!kept, `Orphan ${name} was not deleted: ${condition(kept?.status, "Retained")?.message}`);
      },
    },
  ];
}
