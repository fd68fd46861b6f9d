// The tables that appear on more than one page.
import { deleteBackup, restoreToNewClaim, verifyBackup } from "../actions/backup";
import { restoreToNewVolume } from "../actions/volume";
import { useIndex, useObjects } from "../api/store";
import type { Backup, Event } from "../api/types";
import { claimOf, claimOfBackup } from "../model/claims";
import { bytes } from "../model/format";
import { givenName } from "../model/names";
import { lastSeen, nameOf, obstacle, volumeOfEvent } from "../model/objects";
import { type Column, DataTable, claimColumn, statusColumn, timeColumn } from "./DataTable";
import { PageLink, Prose, Status } from "./widgets";

const withColumn = <T,>(columns: Column<T>[], index: number, column: Column<T>) => [
  ...columns.slice(0, index),
  column,
  ...columns.slice(index),
];

const objectOf = ({ regarding }: Event) => `${regarding?.kind} ${regarding?.name}`;

const EVENT_COLUMNS: Column<Event>[] = [
  timeColumn("Last seen", lastSeen),
  statusColumn("Type", (event) => event.type?.toLowerCase() ?? "normal"),
  {
    title: "Object",
    value: objectOf,
    cell(event) {
      const volume = volumeOfEvent(event);
      return (
        <span className="nowrap">
          {volume ? <PageLink href={`/volumes/${volume}`}>{objectOf(event)}</PageLink> : objectOf(event)}
        </span>
      );
    },
  },
  { title: "Reason", value: (event) => event.reason },
  {
    title: "Message",
    value: (event) => event.note,
    cell: ({ note = "", series }) => <Prose text={series ? `${note} (${series.count} times)` : note} />,
  },
];

export function EventTable({
  filter = () => true,
  ...props
}: {
  filter?: (event: Event) => boolean;
  pageSize?: number;
  searchable?: boolean;
}) {
  const events = useObjects("Event");
  const [volumes, snapshots, backups] = [useIndex("Volume"), useIndex("Snapshot"), useIndex("Backup")];
  const claim = (event: Event) => {
    const { kind, name = "" } = event.regarding ?? {};
    const backup = kind === "Backup" && backups.get(name);
    if (backup) return claimOfBackup(backup, volumes.get(backup.spec.volume));
    return claimOf(volumes.get((kind === "Snapshot" ? snapshots.get(name)?.spec.volume : volumeOfEvent(event)) ?? ""));
  };
  return (
    <DataTable
      {...props}
      label="events"
      listing={{ ...events, items: events.items.filter(filter) }}
      columns={withColumn(EVENT_COLUMNS, 3, claimColumn(claim))}
      rowKey={nameOf}
      descending
      empty="There are no recent events."
    />
  );
}

export const backupState = ({ metadata, status }: Pick<Backup, "metadata"> & { status?: { state?: string } }) =>
  metadata.deletionTimestamp
    ? "deleting"
    : status?.state === "inProgress"
      ? "in progress"
      : (status?.state ?? "pending");

const BACKUP_COLUMNS: Column<Backup>[] = [
  timeColumn("Taken", ({ metadata, status }) => status?.snapshotCreatedAt ?? metadata.creationTimestamp),
  { title: "Name", value: givenName },
  { title: "Volume", value: ({ spec }) => spec.volume },
  { title: "Target", value: ({ spec }) => spec.backupTarget },
  {
    title: "State",
    value: backupState,
    cell: (backup) => (
      <Status
        value={backupState(backup)}
        percent={backup.status?.state === "inProgress" ? backup.status.progress : undefined}
        note={obstacle(backup.status, "Ready")}
      />
    ),
  },
  { title: "Volume size", value: ({ status }) => status?.volumeSize, cell: ({ status }) => bytes(status?.volumeSize) },
  { title: "Data", value: ({ status }) => status?.size, cell: ({ status }) => bytes(status?.size) },
];

export function BackupTable({ volume }: { volume?: string }) {
  const backups = useObjects("Backup");
  const volumes = useIndex("Volume");
  const claim = (backup: Backup) => claimOfBackup(backup, volumes.get(backup.spec.volume));
  const items = volume ? backups.items.filter(({ spec }) => spec.volume === volume) : backups.items;
  return (
    <DataTable
      label="backups"
      listing={{ ...backups, items }}
      columns={withColumn(BACKUP_COLUMNS, 3, claimColumn(claim))}
      rowKey={nameOf}
      descending
      pageSize={10}
      searchable={!volume}
      empty="There are no backups. Add a backup target, and then back up a volume."
      actions={(backup) => [
        ...(backupState(backup) === "completed"
          ? [restoreToNewVolume(backup), restoreToNewClaim(backup, claim(backup)), verifyBackup(backup)]
          : []),
        deleteBackup(backup),
      ]}
    />
  );
}
