// The deleted volumes in the trash. The actions only show their commands, because a restore prints manifests.
import { type Actions, addax } from "../actions/action";
import { useObjects } from "../api/store";
import type { Orphan } from "../api/types";
import { bytes } from "../model/format";
import { type Column, DataTable, timeColumn } from "./DataTable";
import { Section } from "./widgets";

/** Returns the deleted volume if the orphan is in the trash. */
export const trashOf = ({ spec }: Orphan) => (spec.trash?.restoredBy ? undefined : spec.trash);
const uuidOf = ({ spec }: Orphan) => spec.trash?.uuid ?? "";

const COLUMNS: Column<Orphan>[] = [
  { title: "Name", value: ({ spec }) => spec.volumeName },
  { title: "Size", value: ({ status }) => status?.size, cell: ({ status }) => bytes(status?.size) },
  timeColumn("Deleted", ({ spec }) => spec.trash?.period.deletedAt),
  timeColumn("Expires", ({ spec }) => spec.trash?.period.expiresAt),
];

function actions(orphan: Orphan): Actions {
  const name = orphan.spec.volumeName;
  return [
    {
      label: "Restore",
      title: `Restore volume ${name}`,
      description: "The command restores the volume and its snapshots, and prints the manifests for its claim.",
      command: () => addax("trash restore", name, "--uuid", uuidOf(orphan)),
    },
    {
      label: "Erase",
      title: `Erase volume ${name}`,
      description: "The command erases the volume and its snapshots permanently.",
      command: () => addax("trash rm", name, "--uuid", uuidOf(orphan)),
    },
  ];
}

export function Trash() {
  const orphans = useObjects("Orphan");
  const replicas = orphans.items.filter((orphan) => trashOf(orphan) && !orphan.spec.deleteData);
  const items = [...new Map(replicas.map((orphan) => [uuidOf(orphan), orphan])).values()];
  if (!items.length) return null;
  return (
    <Section title="Trash">
      <DataTable
        label="trash entries"
        listing={{ ...orphans, items }}
        columns={COLUMNS}
        rowKey={uuidOf}
        actions={actions}
        pageSize={10}
        empty="The trash is empty."
      />
    </Section>
  );
}
