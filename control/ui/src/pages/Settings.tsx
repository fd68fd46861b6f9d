// The cluster-wide settings, and the support page.
import { Paper, Stack, Text } from "@mantine/core";
import { downloadSupportBundle, settingActions } from "../actions/cluster";
import { useObjects } from "../api/store";
import type { Setting } from "../api/types";
import { ActionButton } from "../components/actions";
import { type Column, DataTable, statusColumn } from "../components/DataTable";
import { Command, Note, Page, Prose, Section } from "../components/widgets";
import { nameOf } from "../model/objects";
import { DEFINITIONS } from "../model/settings";

const descriptionOf = (setting: Setting) => DEFINITIONS.get(nameOf(setting))?.description ?? "";

const COLUMNS: Column<Setting>[] = [
  {
    title: "Setting",
    value: (setting) => `${nameOf(setting)} ${descriptionOf(setting)}`,
    cell: (setting) => (
      <>
        <Text size="sm" fw={500}>
          {nameOf(setting)}
        </Text>
        <Note>
          <Prose text={descriptionOf(setting)} />
        </Note>
      </>
    ),
  },
  {
    title: "Value",
    value: ({ status }) => status?.value,
    cell: ({ status }) => <span className="nowrap">{status?.value}</span>,
  },
  statusColumn(
    "State",
    ({ spec, status }) => (!spec.value ? "default" : status?.applied ? "applied" : "pending"),
    ({ status }) => status?.message,
  ),
];

export function Settings() {
  return (
    <Page title="Settings">
      <Paper withBorder p="md">
        <DataTable
          label="settings"
          listing={useObjects("Setting")}
          columns={COLUMNS}
          rowKey={nameOf}
          actions={settingActions}
          searchable
          pageSize={100}
          empty="There are no settings yet. The managers create them when they start."
        />
      </Paper>
    </Page>
  );
}

export const Support = () => (
  <Page title="Support">
    <Section title="Support bundle" controls={<ActionButton action={downloadSupportBundle} primary />}>
      Attach a support bundle when you report a problem. {downloadSupportBundle.description}
    </Section>
    <Section title="Node diagnostics">
      <Stack gap="xs">
        Run this command on a machine to check whether it can be a node and attach volumes.
        <Command text="addax doctor" />
      </Stack>
    </Section>
  </Page>
);
