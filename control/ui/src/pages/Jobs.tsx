// Recurring jobs. They are assigned to volumes on the Volumes page.
import { Code, Paper } from "@mantine/core";
import { createJob, jobActions } from "../actions/cluster";
import { useObjects } from "../api/store";
import type { RecurringJob } from "../api/types";
import { ActionButton } from "../components/actions";
import { type Column, DataTable, statusColumn, timeColumn } from "../components/DataTable";
import { Page } from "../components/widgets";
import { duration } from "../model/format";
import { nameOf, obstacle, reasonOf } from "../model/objects";

const COLUMNS: Column<RecurringJob>[] = [
  { title: "Name", value: nameOf },
  { title: "Task", value: ({ spec }) => spec.task },
  {
    title: "Schedule",
    value: ({ spec }) => spec.schedule,
    cell: ({ spec }) => (
      <>
        <Code>{spec.schedule}</Code> {spec.timeZone}
      </>
    ),
  },
  { title: "Groups", value: ({ spec }) => spec.groups?.join(", ") },
  { title: "Volumes", value: ({ status }) => status?.volumes },
  {
    title: "Kept",
    value: ({ spec }) => spec.retain,
    cell: ({ spec }) =>
      [spec.retain, spec.retainSeconds && `for ${duration(spec.retainSeconds)}`].filter(Boolean).join(", "),
  },
  statusColumn(
    "State",
    ({ status }) => reasonOf(status, "Scheduled"),
    ({ status }) => obstacle(status, "Scheduled"),
  ),
  timeColumn("Last run", ({ status }) => status?.lastScheduleTime),
  timeColumn("Next run", ({ status }) => status?.nextScheduleTime),
];

export function Jobs() {
  return (
    <Page title="Recurring jobs" controls={<ActionButton action={createJob} primary />}>
      <Paper withBorder p="md">
        <DataTable
          label="recurring jobs"
          listing={useObjects("RecurringJob")}
          columns={COLUMNS}
          rowKey={nameOf}
          actions={jobActions}
          empty="There are no recurring jobs. Create one to take snapshots or backups on a schedule."
        />
      </Paper>
    </Page>
  );
}
