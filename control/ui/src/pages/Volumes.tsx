// The list of volumes, with search, filters and bulk actions.
import { Paper } from "@mantine/core";
import { useMemo, useState } from "react";
import { type Action, bulk } from "../actions/action";
import { detach } from "../actions/attachment";
import { backUp } from "../actions/backup";
import { assignJobs, createVolume, deleteVolume, takeSnapshot, volumeActions } from "../actions/volume";
import { useObjects } from "../api/store";
import type { Volume } from "../api/types";
import { ActionButton } from "../components/actions";
import { type Column, DataTable, Filter, claimColumn, statusColumn, timeColumn } from "../components/DataTable";
import { Trash } from "../components/Trash";
import { Page, PageLink } from "../components/widgets";
import { claimOf } from "../model/claims";
import { bytes } from "../model/format";
import { nameOf } from "../model/objects";
import { inSync, robustnessOf, sizeOf, stateOf } from "../model/volume";

export const VOLUME_COLUMNS: Column<Volume>[] = [
  {
    title: "Name",
    value: nameOf,
    cell: (volume) => <PageLink href={`/volumes/${nameOf(volume)}`}>{nameOf(volume)}</PageLink>,
  },
  claimColumn(claimOf),
  statusColumn("State", stateOf),
  statusColumn("Robustness", robustnessOf),
  { title: "Size", value: sizeOf, cell: (volume) => bytes(sizeOf(volume)) },
  { title: "Used", value: ({ status }) => status?.usedBytes ?? 0, cell: ({ status }) => bytes(status?.usedBytes) },
  { title: "In sync", value: inSync, cell: (volume) => `${inSync(volume)}/${volume.spec.numberOfReplicas}` },
  {
    title: "Node",
    value: ({ status }) => status?.currentNodeID,
    cell: ({ status }) =>
      status?.currentNodeID && <PageLink href={`/nodes/${status.currentNodeID}`}>{status.currentNodeID}</PageLink>,
  },
  timeColumn("Last backup", ({ status }) => status?.lastBackup?.at),
];

const BULK_ACTIONS: Record<string, (volume: Volume) => Action> = {
  "Take snapshot": (volume) => takeSnapshot(volume, false),
  "Back up": (volume) => backUp(volume, undefined, false),
  "Assign jobs": (volume) => assignJobs(volume),
  Detach: detach,
  Delete: deleteVolume,
};

const STATES = [
  "attached",
  "detached",
  "creating",
  "attaching",
  "detaching",
  "maintenance",
  "restoring",
  "loading",
  "restore failed",
  "standby",
  "deletion pending",
  "deleting",
];

export function Volumes() {
  const volumes = useObjects("Volume");
  const [state, setState] = useState("");
  const [robustness, setRobustness] = useState("");
  const items = useMemo(
    () =>
      volumes.items.filter(
        (volume) => (!state || stateOf(volume) === state) && (!robustness || robustnessOf(volume) === robustness),
      ),
    [volumes, state, robustness],
  );
  return (
    <Page title="Volumes" controls={<ActionButton action={createVolume} primary />}>
      <Paper withBorder p="md">
        <DataTable
          label="volumes"
          listing={{ ...volumes, items }}
          columns={VOLUME_COLUMNS}
          rowKey={nameOf}
          searchable
          actions={volumeActions}
          empty={
            volumes.items.length
              ? "No volumes match the filters."
              : "There are no volumes. Create one, or create a PersistentVolumeClaim."
          }
          filters={
            <>
              <Filter label="state" options={STATES} onChange={setState} />
              <Filter
                label="robustness"
                options={["healthy", "degraded", "faulted", "unknown"]}
                onChange={setRobustness}
              />
            </>
          }
          bulk={(selected) =>
            Object.entries(BULK_ACTIONS).map(([label, actionOf]) => (
              <ActionButton key={label} label={label} action={() => bulk(selected, actionOf)} />
            ))
          }
        />
      </Paper>
      <Trash />
    </Page>
  );
}
