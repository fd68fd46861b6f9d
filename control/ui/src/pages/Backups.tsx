// Backup targets, volume backups, system backups and system restores.
import { createSystemBackup, createTarget, systemBackupActions, targetActions } from "../actions/backup";
import { useObjects } from "../api/store";
import type { BackupTarget, SystemBackup, SystemRestore } from "../api/types";
import { ActionButton } from "../components/actions";
import { type Column, DataTable, statusColumn, timeColumn } from "../components/DataTable";
import { BackupTable, backupState } from "../components/tables";
import { Page, Section } from "../components/widgets";
import { condition, isTrue, nameOf, obstacle } from "../model/objects";

function targetState({ spec, status }: BackupTarget) {
  if (spec.suspend) return "suspended";
  if (!condition(status, "Available")) return "pending";
  return !isTrue(status, "Available") ? "unavailable" : spec.readOnly ? "read-only" : "available";
}

const TARGET_COLUMNS: Column<BackupTarget>[] = [
  { title: "Name", value: nameOf },
  { title: "URL", value: ({ spec }) => spec.url },
  statusColumn(
    "State",
    targetState,
    ({ status }) =>
      obstacle(status, "Available") || (condition(status, "Limited") ?? condition(status, "HiddenBackups"))?.message,
  ),
  timeColumn("Last synchronized", ({ status }) => status?.lastSyncedAt),
];

const SYSTEM_COLUMNS: Column<SystemBackup>[] = [
  timeColumn("Created", ({ metadata, status }) => status?.createdAt ?? metadata.creationTimestamp),
  { title: "Name", value: nameOf },
  { title: "Target", value: ({ spec }) => spec.backupTarget },
  statusColumn<SystemBackup>("State", backupState, ({ status }) => condition(status, "Ready")?.message),
  { title: "Volumes", value: ({ status }) => status?.volumes ?? 0 },
];

const RESTORE_COLUMNS: Column<SystemRestore>[] = [
  timeColumn("Started", ({ metadata }) => metadata.creationTimestamp),
  { title: "System backup", value: ({ spec }) => spec.systemBackup },
  statusColumn(
    "State",
    ({ status }) => status?.state ?? "pending",
    ({ status }) => obstacle(status, "Ready") || status?.review?.join(". "),
  ),
  { title: "Restored volumes", value: ({ status }) => `${status?.restoredVolumes ?? 0}/${status?.volumes ?? 0}` },
];

export function Backups() {
  const [targets, systemBackups, restores] = [
    useObjects("BackupTarget"),
    useObjects("SystemBackup"),
    useObjects("SystemRestore"),
  ];
  return (
    <Page title="Backups">
      <Section title="Backup targets" controls={<ActionButton action={createTarget} primary />}>
        <DataTable
          label="backup targets"
          listing={targets}
          columns={TARGET_COLUMNS}
          rowKey={nameOf}
          actions={targetActions}
          empty="There are no backup targets. Add a bucket, an NFS export or a directory."
        />
      </Section>
      <Section title="Volume backups">
        <BackupTable />
      </Section>
      <Section title="System backups" controls={<ActionButton action={createSystemBackup} />}>
        <DataTable
          label="system backups"
          listing={systemBackups}
          columns={SYSTEM_COLUMNS}
          rowKey={nameOf}
          actions={systemBackupActions}
          descending
          pageSize={10}
          empty="There are no system backups. A system backup stores the objects of the cluster together with its volumes."
        />
      </Section>
      {restores.items.length > 0 && (
        <Section title="System restores">
          <DataTable
            label="system restores"
            listing={restores}
            columns={RESTORE_COLUMNS}
            rowKey={nameOf}
            descending
            pageSize={5}
            empty=""
          />
        </Section>
      )}
    </Page>
  );
}
